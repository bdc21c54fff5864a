"""Stops those uses of PEFT that would give the workers different models without anybody noticing."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any, NoReturn

from anabranch.errors import UsageError
from anabranch.workers.common.patching import replace

_PLAIN_INITS = (None, True, False, "gaussian", "eva", "orthogonal")


def changes_base(init_lora_weights: object) -> bool:
    """Whether this initialization subtracts the adapter from the frozen weights, as PiSSA does."""
    return init_lora_weights not in _PLAIN_INITS


def has_changed_base(model: Any) -> bool:
    configs = (config for module in model.modules() for config in (vars(module).get("peft_config") or {}).values())
    return any(changes_base(getattr(config, "init_lora_weights", True)) for config in configs)


def guard_adapters(model: Any) -> None:
    """Raise `UsageError` now, or once the script reallocates AdaLoRA's ranks."""
    is_quantized = any(hasattr(one, "quant_state") or hasattr(one, "SCB") for one in model.parameters())
    if is_quantized and has_changed_base(model):
        raise UsageError(
            "init_lora_weights has changed this model's quantized weights, which cannot be compared between workers: "
            "save the changed base model once, and load that with its adapter on every worker"
        )
    for module in model.modules():
        if "rankallocator" in vars(module):  # The guard stays, since each training of a launched script is shared.
            replace(ExitStack(), module, "update_and_allocate", _refuse_reallocation)


def _refuse_reallocation(*_: Any, **__: Any) -> NoReturn:
    raise UsageError(
        "AdaLoRA's update_and_allocate would prune other ranks on each worker, by that worker's own gradients: "
        "leave that call out, or train on one machine"
    )
