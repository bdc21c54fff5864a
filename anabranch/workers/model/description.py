"""Model metadata that exports and merges need besides the tensors.

| key | value |
| --- | --- |
| `architecture`, `name` | config.json of a transformers model, and where the model came from |
| `revision` | the hub commit that the model came from |
| `adapters` | PEFT's adapter_config.json, by adapter name |
| `embeddings` | the names of the trained embedding tables |
| `from_scratch` | true if the model has the attribute `trains_from_scratch = True` |

A key that does not apply is left out.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from typing import Any

import torch

from anabranch.workers.model.tensors import plain_name, unwrapped
from anabranch.workers.tasks.revision import pinned_revision

log = logging.getLogger("anabranch.worker")

_SCALE = ("lora_alpha", "alpha_pattern", "use_rslora")  # PEFT config keys; the rank is visible in the tensors


def described(model: torch.nn.Module) -> dict[str, Any]:
    """Describe any model."""
    inner = unwrapped(model)
    tables = {id(m.weight) for m in inner.modules() if isinstance(m, torch.nn.Embedding | torch.nn.EmbeddingBag)}
    for_merging = {
        "embeddings": [plain_name(n) for n, p in inner.named_parameters() if p.requires_grad and id(p) in tables],
        "from_scratch": getattr(inner, "trains_from_scratch", False) is True,
    }
    return _for_export(model) | {key: value for key, value in for_merging.items() if value}


def _for_export(model: torch.nn.Module) -> dict[str, Any]:
    """The description of a transformers model, in PEFT's wrapper or not; {} for any other."""
    wrapped: Any = unwrapped(model)
    inner = wrapped.get_base_model() if hasattr(wrapped, "get_base_model") else wrapped
    config: Any = getattr(inner, "config", None)
    adapters = getattr(wrapped, "peft_config", None)
    try:
        description = _architecture(inner, config) if hasattr(config, "to_json_string") else {}
        if isinstance(adapters, Mapping):
            description["adapters"] = {name: _plain(adapter.to_dict()) for name, adapter in adapters.items()}
    except (AttributeError, TypeError, ValueError) as error:  # third-party configs vary
        log.info("cannot read the model's config (%s): `anabranch export` will need --config", error)
        return {}
    return description


def other_scale(model: torch.nn.Module, run: Mapping[str, Any]) -> str:
    """Describe how the model's LoRA scaling differs from the run's, or return ""."""
    theirs = run.get("adapters")
    for name, ours in _for_export(model).get("adapters", {}).items():
        if isinstance(theirs, Mapping) and isinstance(first := theirs.get(name), Mapping):  # from another member
            for key in _SCALE:
                if (here := ours.get(key) or 0) != (there := first.get(key) or 0):
                    return f"{key} = {here} here, {there} in the run"
    return ""


def other_revision(model: torch.nn.Module, run: Mapping[str, Any]) -> str:
    """Describe how the model's hub commit differs from the run's, or return ""."""
    ours = _for_export(model)
    here, there = ours.get("revision"), pinned_revision(run, ours.get("name"))
    return f"{here} here, {there} in the run" if here and there and here != there else ""


def _architecture(model: torch.nn.Module, config: Any) -> dict[str, Any]:
    architecture = {**json.loads(config.to_json_string()), "architectures": [type(model).__name__]}
    origin = {"name": getattr(config, "_name_or_path", ""), "revision": getattr(config, "_commit_hash", None)}
    return {"architecture": architecture, **{key: str(value) for key, value in origin.items() if value}}


def _plain(config: Mapping[str, Any]) -> Any:
    """As PEFT's `save_pretrained` writes it: sets are lists, and enumerations their text."""
    return json.loads(json.dumps(config, default=lambda item: sorted(item) if isinstance(item, set) else str(item)))
