"""Describes the weights and the script's other state, to notice an evaluation that has side effects."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from anabranch.workers.experiment.held import Held
from anabranch.workers.experiment.machine import short_digest
from anabranch.workers.model.fingerprint import is_readable, sample

#: Their objects keep only caches and logs from one batch to the next.
_STATELESS = ("torch.", "transformers.", "peft.", "trl.", "bitsandbytes.", "timm.", "torchvision.")


def weights_of(model: torch.nn.Module) -> str:
    """Hash a sample of every parameter and stored buffer, so that a moving average beside the model counts too."""
    buffers = (
        buffer
        for module in model.modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in module._non_persistent_buffers_set
    )
    return short_digest(
        b"".join(sample(one).tobytes() for one in (*model.parameters(), *buffers) if is_readable(one))
    )


class ScriptState:
    """What can be reached from the objects that a script `holds`, apart from the weights and `without`."""

    def __init__(self, holds: Sequence[Any], model: torch.nn.Module, without: Iterable[object]) -> None:
        self._roots, self._without = {"the trainer": holds}, [*without, *model.parameters()]
        kinds = {type(one) for one in (*holds, *model.modules())}
        self._ignored = {f"a setting of {one.__name__}" for one in kinds if one.__module__.startswith(_STATELESS)}
        self._before = self._read()

    def _read(self) -> Mapping[str, str] | None:
        held = Held(self._roots, self._without)
        found = {
            key: one for key, one in held.digests().items() if key.removesuffix(" (tensors)") not in self._ignored
        }
        return found if held.is_complete else None

    def change(self) -> str:
        """Name something that has changed since the construction, or return ""."""
        before, now = self._before, self._read()
        if before is None or now is None:
            return "objects that are too many to compare"
        return next((key for key in (*before, *now) if before.get(key) != now.get(key)), "")
