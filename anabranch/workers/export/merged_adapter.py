"""`anabranch export --format merged`: adapters added to the base model that they were trained on."""

from __future__ import annotations

import logging
from copy import deepcopy
from pathlib import Path
from typing import Any

from safetensors import safe_open

from anabranch.errors import UsageError
from anabranch.workers.export.adapters import ADAPTER_WEIGHTS
from anabranch.workers.export.base_model import Base

log = logging.getLogger("anabranch.export")


def load_adapter(base: Base, folder: Path) -> Any:
    """Return a `PeftModel` of the base model and the adapter in `folder`."""
    from peft import PeftModel

    with safe_open(folder / ADAPTER_WEIGHTS, "np") as file:
        saved = set(file.keys())
    base.check_added_tokens(lambda name, _: f"base_model.model.{name}.weight" in saved)
    return PeftModel.from_pretrained(base.model, folder)


def write_merged(out: Path, base: Base, adapted: Any, max_shard_mb: int) -> None:
    """Write the base model with the adapter of its `PeftModel`, `adapted`, merged in."""
    _untie(base.model)
    try:
        merged = adapted.merge_and_unload().to(base.dtype)  # added up in float32, and rounded once
    except (AttributeError, RuntimeError, ValueError) as error:
        raise UsageError(f"PEFT cannot merge this kind of adapter ({error!s:.200}): use --format hf") from error
    _check_loadable(merged)
    merged.save_pretrained(out, max_shard_size=f"{max_shard_mb}MB")
    if base.added_tokens and not base.has_tokenizer:
        log.warning("the base tokenizer may lack the added tokens: save the tokenizer of training into the export")


def _check_loadable(merged: Any) -> None:
    """Refuse a merge that added tensors, such as biases, which `from_pretrained` would drop."""
    import torch

    with torch.device("meta"):
        known = type(merged)(merged.config).state_dict()
    added = sorted(merged.state_dict().keys() - known.keys())
    if added:
        raise UsageError(f"merging adds {added[0]}, which {type(merged).__name__} does not have: use --format hf")


def _untie(model: Any) -> None:
    """Give a tied head its own weights if it or the embeddings are adapted, since merging would change both."""
    if not getattr(model.config, "tie_word_embeddings", False) or (head := model.get_output_embeddings()) is None:
        return
    if any(type(module).__module__.startswith("peft.") for module in (model.get_input_embeddings(), head)):
        for module in head.modules():
            for name, parameter in list(module.named_parameters(recurse=False)):
                setattr(module, name, deepcopy(parameter))
        model.config.tie_word_embeddings = False
