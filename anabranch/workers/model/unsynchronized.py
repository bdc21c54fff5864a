"""Warns once about each tensor that is not synchronized, including after changes to a joined model.

The check runs after a step. It costs several microseconds per tensor, so a model with many is checked less often.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Container, Iterator

import torch

from anabranch.spec import is_running
from anabranch.workers.model.tensors import persistent_buffers, plain_name, reshard, trainable, unwrapped

log = logging.getLogger("anabranch.worker")

EVERY_S = 1.0
USUAL_CHECK_S = 0.001  # A check that takes longer delays the next one in proportion.
_NAMED = 3  # names listed in a warning

_STAY = "are not synchronized (see merge.buffers)"
_ADVICE = (
    "change the model before training begins, or close the session and join again "
    "(all workers must train the same parameters)"
)


def warn_of_staying(model: torch.nn.Module, synchronized: Container[str], *, trains: bool) -> set[str]:
    """Warn about running statistics that are not synchronized, and return their names."""
    names = [name for name, _, _ in persistent_buffers(model) if is_running(name) and name not in synchronized]
    if names:
        if trains:
            effect = "each worker keeps its own, and the evaluator and exported models do not have them"
        else:
            effect = (
                "this model keeps its values from before training, so results in eval mode do not reflect the run"
            )
        log.warning("%d buffers are changed by training and %s: %s; %s", len(names), _STAY, _shown(names), effect)
    return set(names)


def _shown(names: list[str]) -> str:
    return ", ".join(names[:_NAMED]) + (" …" if len(names) > _NAMED else "")


class Watch:
    """Warns once about each of a model's tensors that changes unsynchronized. Call it in the training thread."""

    def __init__(
        self,
        model: torch.nn.Module,
        synchronized: Container[str] = frozenset(),
        *,
        trains: bool = True,
        every_s: float = EVERY_S,
    ) -> None:
        """`synchronized` names the synchronized buffers."""
        self._model = model
        self._named = warn_of_staying(model, synchronized, trains=trains)
        self._synchronized = synchronized
        self._every_s = every_s
        own = {id(parameter) for parameter in model.parameters()}
        self._known = {name: (p, p.dtype) for name, p in trainable(model) if id(p) in own}
        self._buffers = {name: _mark(buffer) for name, buffer in self._staying()}
        self._warned: set[tuple[str, str]] = set()
        self._next_at = time.monotonic() + every_s

    def look(self) -> None:
        """Warn about changes that were not reported yet."""
        now = time.monotonic()
        if now < self._next_at:
            return
        began = time.thread_time()
        self._check()
        cost = (time.thread_time() - began) / USUAL_CHECK_S
        self._next_at = now + self._every_s * max(1.0, cost)

    def _check(self) -> None:
        reshard(self._model)
        there = {plain_name(n): p for n, p in unwrapped(self._model).named_parameters()}
        self._warn(
            "trained here since the session joined, but not synchronized",
            [n for n, p in there.items() if p.requires_grad and n not in self._known and p.numel() > 0],
            "declare layers that are unfrozen later with also_sync (or ANABRANCH_ALSO_SYNC), and start a new run",
        )
        self._warn(
            "replaced by other objects since the session joined: the new ones are not synchronized",
            [n for n, (p, _) in self._known.items() if n in there and there[n] is not p],
            f"change values in place (parameter.copy_), or {_ADVICE}",
        )
        self._warn(
            "no longer in the model, but still synchronized", [n for n in self._known if n not in there], _ADVICE
        )
        self._warn(
            "of another dtype than when the session joined: they are still synchronized, and half precision rounds",
            [n for n, (p, dtype) in self._known.items() if there.get(n) is p and p.dtype != dtype],
            "cast the model before it joins",
        )
        self._warn(
            f"changed by training and {_STAY}",
            [n for n, b in self._staying() if n not in self._named and _mark(b) != self._buffers.get(n)],
            "each worker keeps its own",
            kind="buffers",
        )

    def _staying(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the unsynchronized buffers, except counters."""
        for name, _, there in persistent_buffers(self._model):
            if name not in self._synchronized and (there.is_floating_point() or there.is_complex()):
                yield name, there

    def _warn(self, what: str, names: list[str], advice: str, kind: str = "parameters") -> None:
        new = [name for name in names if (what, name) not in self._warned]
        if new:
            self._warned.update((what, name) for name in new)
            log.warning("%d %s are %s: %s; %s", len(new), kind, what, _shown(new), advice)


def _mark(buffer: torch.Tensor) -> tuple[int, int]:
    """A value that changes when the buffer is written to, or replaced."""
    return buffer.data_ptr(), 0 if buffer.is_inference() else buffer._version
