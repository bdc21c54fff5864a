"""Tells before training whether a PEFT model can be exported afterwards.

A checkpoint holds only trained tensors, so everything else must follow from the base model and the adapter's config.
"""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError
from anabranch.workers.export.adapters import is_plain_lora
from anabranch.workers.model.adapter_guards import changes_base

log = logging.getLogger("anabranch.worker")

#: The values of `peft_type` whose exports are tested to give the trained model's logits. Methods that derive
#: frozen state from the base weights are left out, because it may differ between devices.
METHODS = (
    "LORA",
    "ADAPTION_PROMPT",
    "BEFT",
    "BOFT",
    "C3A",
    "CARTRIDGE",
    "DEFT",
    "DELORA",
    "FOURIERFT",
    "GLORA",
    "GRALORA",
    "HIRA",
    "HRA",
    "IA3",
    "LILY",
    "LN_TUNING",
    "LOHA",
    "LOKR",
    "MISS",
    "MULTITASK_PROMPT_TUNING",
    "OFT",
    "PEANUT",
    "POLY",
    "PREFIX_TUNING",
    "PROMPT_TUNING",
    "PVERA",
    "P_TUNING",
    "RANDLORA",
    "ROAD",
    "TINYLORA",
    "TRAINABLE_TOKENS",
    "UNILORA",
    "VBLORA",
    "VERA",
    "WAVEFT",
)


def check_exportable(model: Any, *, is_required: bool = False) -> None:
    """Warn if `anabranch export` cannot rebuild the model, or raise `UsageError` if nothing else would save it."""
    if not isinstance(getattr(model, "peft_config", None), dict):
        return
    if not hasattr(model, "get_input_embeddings"):  # Only a transformers model can be rebuilt.
        trained = [name for name, parameter in model.named_parameters() if parameter.requires_grad]
        reason = None if is_plain_lora(trained) else "this is no transformers model"
    else:
        reason = unexportable(model)
        if reason and is_required:
            raise UsageError(f"{reason}: train all weights of one of these methods: {', '.join(METHODS)}")
        _warn_of_frozen_rows(model)
    if reason:
        log.warning(
            "%s, so `anabranch export` works only with --format safetensors. What the script saves is not affected",
            reason,
        )


def unexportable(model: Any) -> str | None:
    """Explain why the trained adapters of a model cannot be restored from a checkpoint, or return None."""
    for adapter, config in model.peft_config.items():
        layers = _trained_parts(model, adapter)
        if layers and not any(True in parts for parts in layers.values()):  # such as the reference adapter of DPO
            continue
        reason = unsupported_method(adapter, getattr(config.peft_type, "value", config.peft_type))
        if reason:
            return reason
        if changes_base(getattr(config, "init_lora_weights", True)):
            return (
                f"adapter {adapter!r} has changed the base model (init_lora_weights = {config.init_lora_weights!r})"
            )
        partly = [name for name, parts in layers.items() if parts == {True, False}]
        if partly:
            return f"there is a frozen part of adapter {adapter!r} in {partly[0]}, which a checkpoint does not hold"
    return None


def _trained_parts(model: Any, adapter: str) -> dict[str, set[bool]]:
    """Return the `requires_grad` values of an adapter's parameters, for each layer that has some."""
    from torch import nn

    layers: dict[str, set[bool]] = {}
    for name, module in model.named_modules():
        if isinstance(module, nn.ModuleDict | nn.ParameterDict) and not name.endswith("modules_to_save"):
            for key, parameter in module.named_parameters():
                if key.partition(".")[0] == adapter:
                    layers.setdefault(name.rpartition(".")[0], set()).add(parameter.requires_grad)
    return layers


def unsupported_method(adapter: str, method: object) -> str | None:
    """Return why an adapter of this PEFT method cannot be exported, or None if it can."""
    if method in METHODS:
        return None
    return f"adapter {adapter!r} has peft_type = {method!r}, which `anabranch export` does not support"


def has_trained_rows(table: Any, rows: range) -> bool:
    """Whether these rows of an embedding table or head are trained, as a whole or as PEFT's trainable tokens."""
    for module in table.modules():
        if any(set(rows) <= set(tokens) for tokens in getattr(module, "token_indices", {}).values()):
            return True
    return any(p.requires_grad and p.shape == table.weight.shape for p in table.parameters())


def _warn_of_frozen_rows(model: Any) -> None:
    """Warn if the script has added tokens whose embeddings it does not train."""
    from transformers.utils import cached_file

    with suppress(OSError, ValueError, KeyError, AttributeError):  # The model has no saved config, or no tokens.
        path = cached_file(model.config.name_or_path, "config.json", local_files_only=True)
        added = range(json.loads(Path(str(path)).read_bytes())["vocab_size"], model.config.vocab_size)
        if added:
            tables = [model.get_input_embeddings(), model.get_output_embeddings()]
        else:
            tables = []
        if not all(has_trained_rows(table, added) for table in tables if table is not None):
            log.warning(
                "%d added tokens have frozen rows, which are neither synchronized nor exported: put the embeddings "
                "and the head in modules_to_save, or save the resized model and load it on every worker",
                len(added),
            )
