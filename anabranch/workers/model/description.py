"""Model metadata that exports, merges and joining members need besides the tensors.

| key | value |
| --- | --- |
| `architecture`, `name` | config.json of a transformers model, and where the model came from |
| `revision` | the hub commit that the model came from |
| `subclass` | for a class of the script's own: its `name`, and the path of its frozen `backbone` |
| `prefix` | the start of the transformers model's tensor names, in a SentenceTransformer |
| `adapters` | PEFT's adapter_config.json, by adapter name |
| `embeddings` | the names of the trained embedding tables |
| `from_scratch` | true if the model has the attribute `trains_from_scratch = True` |
| `extra` | the synchronized tensors that were frozen or outside the model (`selection.py`) |
| `step` | the optimizer steps of the checkpoint that the weights come from, where a job then begins |
| `initial` | without `step`, samples of the weights, which tell whether they are a worker's own checkpoint |
| `trained_child` | the child module that has all trainable parameters |
| `frozen`, `buffers`, `vocabulary` | samples of what is not synchronized (`fingerprint.py`) |
| `files`, `digests`, `processor` | files beside the weights (`saved_files.py`), and where the tokenizer came from |

A key that does not apply is left out.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Container, Mapping
from typing import Any

import torch

from anabranch.queue.protocol import messages
from anabranch.workers.model import saved_files
from anabranch.workers.model.fingerprint import constant_buffers, fingerprint, frozen_tensors, vocabulary_of
from anabranch.workers.model.tensors import Selection, plain_name, unwrapped

log = logging.getLogger("anabranch.worker")

_MAX_BUFFERS = 32
_DISPENSABLE = ("buffers", "frozen", "files", "vocabulary", "extra")  # dropped in this order if space runs out


def described(model: torch.nn.Module) -> dict[str, Any]:
    """Describe the architecture of any model, for exports and merges."""
    inner = unwrapped(model)
    tables = {id(m.weight) for m in inner.modules() if isinstance(m, torch.nn.Embedding | torch.nn.EmbeddingBag)}
    extra = model.extra if isinstance(model, Selection) else {}
    named = ((plain_name(name), p) for name, p in inner.named_parameters() if id(p) in tables)
    for_merging = {
        "embeddings": [name for name, parameter in named if parameter.requires_grad or name in extra],
        "from_scratch": getattr(inner, "trains_from_scratch", False) is True,
    }
    return _for_export(inner) | {key: value for key, value in for_merging.items() if value}


def full_description(
    selection: Selection, processor: Any = None, synchronized_buffers: Container[str] = ()
) -> dict[str, Any]:
    """Describe a model with its frozen weights and settings. `processor` is its tokenizer or processor."""
    inner = unwrapped(selection)
    if saved_files.is_sentence_transformer(inner):
        processor = getattr(inner, "tokenizer", processor)
    buffers = {name: there for name, there in constant_buffers(inner).items() if name not in synchronized_buffers}
    more = {
        "extra": list(selection.extra),
        "trained_child": selection.child,
        "frozen": fingerprint(frozen_tensors(inner)),
        "buffers": fingerprint(buffers, _MAX_BUFFERS),
        **_settings(inner, processor),
    }
    description = described(selection) | {key: value for key, value in more.items() if value}
    for key in _DISPENSABLE:
        if key in description and len(messages.pack(description)) > messages.DESCRIPTION_LIMIT:
            log.warning("the model's description is too large, so comparisons and exports lack its part %r", key)
            del description[key]
    return description


def _settings(model: torch.nn.Module, processor: Any) -> dict[str, Any]:
    """Describe the model's settings files and vocabulary, as far as they can be saved."""
    try:
        backbone = _backbone(_transformer_in(model)[1])
        files = saved_files.saved_files(model, backbone if hasattr(backbone, "config") else None, processor)
        return {
            "files": saved_files.pack(files) if files or hasattr(backbone, "save_pretrained") else None,
            "digests": saved_files.digests(files),
            "vocabulary": vocabulary_of(processor),
            "processor": str(getattr(getattr(processor, "tokenizer", processor), "name_or_path", "")),
        }
    except Exception as error:  # Third-party code saves these files, and training does not need them.
        log.warning(
            "the tokenizer and generation settings cannot be stored (%s: %s): exports will have the base model's",
            type(error).__name__,
            error,
        )
        return {}


def _transformer_in(model: torch.nn.Module) -> tuple[str, torch.nn.Module]:
    """Return the transformers model of a SentenceTransformer with its name prefix, or else the model itself."""
    if saved_files.is_sentence_transformer(model):
        for path, module in model.named_modules():
            if path and any(hasattr(type(module), name) for name in ("base_model_prefix", "get_base_model")):
                return f"{plain_name(path)}.", module
    return "", model


def _backbone(model: Any) -> Any:
    return model.get_base_model() if hasattr(model, "get_base_model") else model  # PEFT


def _for_export(model: torch.nn.Module) -> dict[str, Any]:
    """The description of a transformers model, in PEFT's wrapper or not; {} for any other."""
    prefix, wrapped = _transformer_in(model)
    inner = _backbone(wrapped)
    config: Any = getattr(inner, "config", None)
    adapters = getattr(wrapped, "peft_config", None)
    try:
        if hasattr(config, "to_json_string"):
            description = _architecture(inner, config)
        else:
            description = {}
        if isinstance(adapters, Mapping):
            description["adapters"] = {name: _plain(adapter.to_dict()) for name, adapter in adapters.items()}
    except (AttributeError, TypeError, ValueError) as error:  # third-party configs vary
        log.info("cannot read the model's config (%s): `anabranch export` will need --config", error)
        return {}
    return description | ({"prefix": prefix} if prefix else {})


def _architecture(model: torch.nn.Module, config: Any) -> dict[str, Any]:
    published = _published_class(model)
    architecture = {**json.loads(config.to_json_string()), "architectures": [(published or type(model)).__name__]}
    origin = {"name": getattr(config, "_name_or_path", ""), "revision": getattr(config, "_commit_hash", None)}
    description = {"architecture": architecture, **{key: str(value) for key, value in origin.items() if value}}
    if published is not type(model) and hasattr(config, "model_type"):
        description["subclass"] = {"name": type(model).__name__, "backbone": _frozen_backbone(model)}
    return description


def _published_class(model: torch.nn.Module) -> type | None:
    """Return the nearest complete model class of transformers that the model's class derives from."""
    kinds = (kind for kind in type(model).__mro__ if kind.__module__.startswith("transformers.models."))
    return next((kind for kind in kinds if not kind.__name__.endswith("PreTrainedModel")), None)


def _frozen_backbone(model: torch.nn.Module) -> dict[str, str] | None:
    """Locate the outermost transformers model with frozen parameters, which an export loads from the base model."""
    for path, module in model.named_modules():
        kind = _published_class(module)
        if kind and not all(p.requires_grad for p in module.parameters()):
            return {"prefix": f"{plain_name(path)}." if path else "", "class": kind.__name__}
    return None


def _plain(config: Mapping[str, Any]) -> Any:
    """As PEFT's `save_pretrained` writes it: sets are lists, and enumerations their text."""
    return json.loads(json.dumps(config, default=lambda item: sorted(item) if isinstance(item, set) else str(item)))
