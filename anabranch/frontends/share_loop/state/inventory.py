"""Knows which of a loop's holders of tensors (`copies.py`) change, and which of those changes this worker has missed.

A holder is *moving* if ordinary steps change it, as they do an average or a teacher. Otherwise it is *kept*: it
changes only at the points that leave a record, as a copy of the best weights does.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch

from anabranch.engines.refusal import refuse
from anabranch.errors import UsageError
from anabranch.frontends.share_loop.samples import distance, on_host, overwrite, preserved, sample, spread
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.frontends.share_loop.state.copies import SAMPLED_TENSORS, TensorContainer, WeightCopies
from anabranch.frontends.share_loop.state.variables import Found, LoopVariables, Path, path_text

ROUNDING = 0.01  # the relative change that casting a frozen module, or merging an adapter into it, may leave


@dataclass
class VariableEntry:
    """What a worker knows about one variable of its loop that holds tensors, such as a moving average."""

    is_moving: bool = False
    has_changed: bool = False  # on this worker
    has_trained_parameters: bool = False  # It is no copy, and more than its buffers have changed.
    is_final: bool = False  # The workers of the finished job have agreed on it.
    accumulates: bool = False  # A change was no fresh copy of the weights, so it may build on earlier ones.
    has_gap: bool = False  # A kept one has missed a change, which matters unless a fresh copy has followed.
    lacks: int | None = None  # It has missed changes up to this step.
    missed: int = 0  # the most steps in a row that a moving one has missed


class TensorInventory:
    """Tracks the changes of a loop's unsynchronized tensors, such as an EMA, and which ones this worker missed.

    Construct it before joining, while a new average still equals the model.

    Attributes:
        entries: The holders that have changed on some worker, or that the script has passed as `ema`.
        unrecorded: The kept holders that have changed since the last record.
    """

    def __init__(self, setup: ShareSetup, variables: LoopVariables) -> None:
        self._variables = variables
        self.copies = WeightCopies(setup, variables)
        holders = self.holders()
        for number, average in enumerate(setup.averages):
            own = [holder for path, holder in holders.items() if path[:2] == ("ema", number) and holder.originals]
            if not own:
                raise UsageError(
                    f"ema: the tensors of {type(average).__name__} do not match the model's: pass the averaged copy "
                    "of the model, or an object that holds such a copy"
                )
            if not own[0].is_sendable:
                raise UsageError(
                    "ema: workers cannot exchange the average of a sharded model, so use DDP or no average"
                )
        self.entries = {
            path: VariableEntry() for path, holder in holders.items() if path[0] == "ema" and holder.originals
        }
        self.unrecorded: set[Path] = set()
        self._new = {_identity(holder) for holder in holders.values() if self.equals_model(holder)}
        self._outdated: set[Path] = set()  # new copies of weights that the run's have replaced
        self._samples: dict[Path, torch.Tensor] = {}
        self._parameters: dict[Path, tuple[int, torch.Tensor]] = {}  # of modules that are no copies
        self._weights: list[torch.Tensor] = []  # samples of the model at the last look

    def holders(self) -> dict[Path, TensorContainer]:
        return self.copies.holders(self._variables.find())

    def equals_model(self, holder: TensorContainer) -> bool:
        own = self.copies.sample(holder)
        weights = self.copies.sample(holder, of_model=True)
        return bool(holder.originals) and _is_copy(own, weights)

    def joined(self) -> None:
        """Start a new average from the run's weights, instead of those with which this worker built its model."""
        for path, holder in self.holders().items():
            if path in self.entries and _identity(holder) in self._new:
                self._new.remove(_identity(holder))
                overwrite(self.copies.pairs(holder))

    def begin(self, found: Found, *, is_late: bool) -> None:
        """Other new copies get the run's weights only once they move, because a frozen reference must stay."""
        self.note(found)
        for path, holder in self.copies.holders(found).items():
            is_far = distance(self._samples[path], self.copies.sample(holder, of_model=True)) > ROUNDING
            if _identity(holder) in self._new and (is_late or is_far):
                self._outdated.add(path)

    def set_moving(self, path: Path) -> VariableEntry:
        """Mark a holder as one that ordinary steps change, like a moving average, and return its entry."""
        if path in self._outdated and (holder := self.holders().get(path)):
            self._outdated.remove(path)
            overwrite(self.copies.pairs(holder))
            self._samples[path] = self._sample(holder)
        entry = self.entries.setdefault(path, VariableEntry())
        entry.is_moving = True
        return entry

    def note(self, found: Found, only: Path | None = None) -> None:
        """Accept the present values as unchanged."""
        for path, holder in self.copies.holders(found).items():
            if only in (None, path):
                self._samples[path] = self._sample(holder)
                if not holder.originals:
                    self._parameters[path] = id(found[path]), _sample_of(holder, parameters=True)
        self._outdated -= {only}

    def _sample(self, holder: TensorContainer) -> torch.Tensor:
        if holder.originals:
            return self.copies.sample(holder)
        return _sample_of(holder, parameters=False)

    def note_changes(self, found: Found, step: int, *, after_steps: bool) -> dict[Path, TensorContainer]:
        """Note what has changed since the last look, either in ordinary steps or at a point that gets a record."""
        holders = self.copies.holders(found)
        before = self._samples
        self._samples = {path: self._sample(holder) for path, holder in holders.items()}
        sources = self._weights
        self._weights = [self.copies.sample(holder, of_model=True) for holder in holders.values()]
        for path, holder in holders.items():
            now = self._samples[path]
            if holder.originals:
                has_changed = path not in before or not torch.equal(before[path], now)
            elif self._parameters.get(path, (0,))[0] == id(found[path]):
                has_changed = self._is_trained(path, holder, after_steps=after_steps)
                has_changed |= distance(before.get(path, now), now) > 0
            else:  # The loop builds this module anew, as it may a probe for its evaluation.
                self._parameters[path] = (id(found[path]), _sample_of(holder, parameters=True))
                has_changed = False
            if not has_changed:
                continue
            if after_steps:
                entry = self.set_moving(path)
            else:
                entry = self.entries.setdefault(path, VariableEntry())
            entry.has_changed = True
            if entry.is_moving and not holder.is_sendable:
                refuse(
                    f"the steps change `{path_text(path)}`, which workers cannot exchange because it is sharded: "
                    "use DDP"
                )
            if not entry.is_moving:
                self.unrecorded.add(path)
                averages = [self._samples[p] for p, entry in self.entries.items() if entry.is_moving and p in holders]
                entry.accumulates |= not any(
                    _is_copy(now, source) for source in (*sources, *self._weights, *averages)
                )
                entry.lacks = step if entry.has_gap and entry.accumulates else None
        return holders

    def _is_trained(self, path: Path, holder: TensorContainer, *, after_steps: bool) -> bool:
        """Whether a holder's own parameters have changed. The script is refused if ordinary steps have done that."""
        identity, before = self._parameters[path]
        now = _sample_of(holder, parameters=True)
        if before.shape != now.shape or distance(before, now) <= ROUNDING:
            return False
        self._parameters[path] = identity, now
        if after_steps:
            refuse(
                f"the steps change parameters of `{path_text(path)}` that the run does not synchronize, so each "
                "worker would have its own. Pass share one module that contains them all, such as a "
                "torch.nn.ModuleList, and name those that need no gradients with also_sync="
            )
        self.entries.setdefault(path, VariableEntry()).has_trained_parameters = True
        return True

    def preserved(self) -> Callable[[], None]:
        """Return a function that undoes a rehearsal's updates of the moving holders."""
        paths = [path for path, entry in self.entries.items() if entry.is_moving or path[0] == "ema"]
        if not paths:
            return lambda: None
        saved = {path: holder for path, holder in self.holders().items() if path in paths}
        counters = {path: holder.counters for path, holder in saved.items()}
        restore_tensors = preserved(
            tensor
            for holder in saved.values()
            for tensor in holder.tensors.values()
            if holder.originals or not isinstance(tensor, torch.nn.Parameter)
        )

        def restore() -> None:
            restore_tensors()
            for path, holder in self.holders().items():
                if path in saved:  # An update may have replaced the tensors, instead of writing to them.
                    pairs = (
                        (tensor, saved[path].tensors.get(name, tensor)) for name, tensor in holder.tensors.items()
                    )
                    overwrite((new, old) for new, old in pairs if new is not old and new.shape == old.shape)
                    holder.attributes.update(counters[path])

        return restore


def _identity(holder: TensorContainer) -> int:
    return id(next(iter(holder.tensors.values())))


def _sample_of(holder: TensorContainer, *, parameters: bool) -> torch.Tensor:
    chosen = [tensor for tensor in holder.tensors.values() if isinstance(tensor, torch.nn.Parameter) == parameters]
    return on_host([sample(tensor) for tensor in spread(chosen, SAMPLED_TENSORS)])


def _is_copy(own: torch.Tensor, source: torch.Tensor) -> bool:
    return any(torch.equal(own, source.to(kind).float()) for kind in (torch.float32, torch.float16, torch.bfloat16))
