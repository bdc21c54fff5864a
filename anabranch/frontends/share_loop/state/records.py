"""The records that a worker leaves after each epoch and marked step, and that others apply instead of passing there.

`stored.py` has their form.
"""

from __future__ import annotations

import logging
import zlib
from typing import Any

from anabranch._util.values import list_some
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.frontends.share_loop.guards.settings import SettingsGuard
from anabranch.frontends.share_loop.schedules import Schedules
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.frontends.share_loop.state.copies import TensorContainer
from anabranch.frontends.share_loop.state.files import SavedFiles
from anabranch.frontends.share_loop.state.handover import Handover
from anabranch.frontends.share_loop.state.inventory import TensorInventory
from anabranch.frontends.share_loop.state.stored import StepRecord, migrate
from anabranch.frontends.share_loop.state.values import ValueTracker, describe_all, device_of
from anabranch.frontends.share_loop.state.variables import Found, LoopVariables, Path, path_text
from anabranch.frontends.share_loop.step import LoopStep
from anabranch.identity.disclosure.references import References, is_reference
from anabranch.identity.disclosure.values import described_state, restore_state
from anabranch.queue.protocol.messages import FACT_LIMIT, pack
from anabranch.workers.common.notes import show

log = logging.getLogger("anabranch.worker")

RESUMED = "resumed state"
RESUMED_WAIT_S = 30.0  # to wait for it, while the first worker has yet to begin its loop
MAX_NAMED_VARIABLES = 8  # variables in a message
_SETTINGS = ("optimizer", "scheduler", "ema")  # A site with its own data describes only these.


def plain_state(setup: ShareSetup, holders: dict[Path, TensorContainer]) -> Any:
    """Describe `state` without the copies of the weights, which are sent separately."""
    return described_state(setup.state, {path: holder.tensors.values() for path, holder in holders.items()})


class StepRecords:
    """Records how a script's state changes at each *point* of its loop, for the workers that skip that point.

    A point is an epoch, a step that `every` marks, or a step at a regular interval. A worker that passes a point
    calls `record` after it. One that is behind the job asks `can_skip`, and then calls `apply`, or `pass_late` if
    its own script must run there after all.
    """

    _values: ValueTracker

    def __init__(
        self,
        setup: ShareSetup,
        worker: JobWorker,
        schedules: Schedules,
        settings: SettingsGuard,
        variables: LoopVariables,
        inventory: TensorInventory,
        references: References,
        files: SavedFiles,
    ) -> None:
        self._setup = setup
        self._worker = worker
        self._schedules = schedules
        self._settings = settings
        self._variables = variables
        self._inventory = inventory
        self.files = files
        self.handover = Handover(worker, inventory, variables, references, setup.steps)
        self._references = references
        self._warned = set[str]()
        self._taken: dict[str, None] = {}  # the variables that records have set since the last message
        self._late: set[str] = set()  # the points that this worker is passing with later weights
        self._passes = 0  # through steps, since the values were noted
        self._has_applied = False
        self._has_stepped = False  # in ordinary steps, since the last look

    def begin(self) -> int:
        """Call this when the loop begins. Returns the step of the checkpoint from which the job began, or our own."""
        found = self._variables.find()
        start = self._setup.start
        worker = self._worker
        self._values = ValueTracker(self._variables, found)
        self._inventory.begin(found, is_late=worker.step > start)
        self._layout = self._settings.layout()
        if start == worker.start > 0:
            effects = {
                "values": describe_all(found, ("optimizer", "scheduler")),
                "trained": self._layout.requires_grad,
            }
            declared = plain_state(self._setup, self._inventory.copies.holders(found))
            worker.propose(RESUMED, self._packed_record([], effects, declared))
        elif start < worker.start:
            record = self._read(worker.on_rank_0(lambda: worker.facts.awaited(RESUMED, RESUMED_WAIT_S)))
            if record is not None and not record.built:
                start = worker.start
                self._schedules.restart_at(start)
                self._apply(record, start)
        return start

    def _read(self, stored: list[Any] | None) -> StepRecord | None:
        return None if stored is None else migrate(stored, self._references)

    def _record_of(self, point: str) -> StepRecord | None:
        """Return the record that the first worker to pass a point has left, if there is one."""
        return self._read(self._worker.known(f"passed {point}"))

    # --- a worker that passes a point ---------------------------------------------------------------------

    def note_changes(self, step: int, found: Found | None = None) -> dict[Path, TensorContainer]:
        """Call this where ordinary steps begin or end, so that each change is charged to the right part."""
        after_steps = self._has_stepped
        self._has_stepped = False
        return self._inventory.note_changes(found or self._variables.find(), step, after_steps=after_steps)

    def begin_step(self, step: LoopStep) -> None:
        if step.is_marked or (step.is_probe and self._has_stepped):
            self.note_changes(step.number)
        self._has_stepped = not step.is_marked
        self._passes += 1

    def note_changes_of_steps(self, step: int) -> None:
        if self._has_stepped:
            self.note_changes(step)

    def has_counted_to(self, number: int) -> bool:
        """Whether a variable has reached this number by counting the worker's own steps."""
        first = number - self._passes
        return self._worker.on_rank_0(lambda: self._values.has_counted(self._variables.find(), first, number))

    def record(self, point: str, step: int, calls: list[Any]) -> None:
        """Record what the script has changed since the last point. `calls` are those of its schedulers."""
        if step < self._setup.steps:
            self._schedules.catch_up(step)
        found = self._variables.find()
        holders = self.note_changes(step, found)
        copies = {path for path, holder in holders.items() if holder.originals}
        changes, built = self._values.take(found, copies | {("ema", n) for n in range(len(self._setup.averages))})
        before = self._layout
        self._layout = self._settings.layout()
        declared = plain_state(self._setup, holders)
        changes = [change for change in changes if not self._is_sent_otherwise(change[0], declared)]
        if self._worker.script.own_data:
            private = (path for path, *_ in changes if path[0] not in _SETTINGS and self._is_lasting(path))
            changes = [change for change in changes if change[0][0] in _SETTINGS]
            built = built or next(private, None)
        entries = self._inventory.entries
        hidden = self._references.hidden_path
        effects: dict[str, Any] = {
            "values": changes,
            "kept": [(hidden(path), entries[path].accumulates) for path in self._inventory.unrecorded],
            "files": self.files.take(),
        }
        self._inventory.unrecorded.clear()
        if before.requires_grad != self._layout.requires_grad:
            effects["trained"] = self._layout.requires_grad
        if built is not None or before.group_sizes != self._layout.group_sizes:
            effects["built"] = _variable(built) if built else "a parameter group"
        self.handover.recorded = step
        self._passes = 0
        if point in self._late:  # The first worker's results replace those from this worker's later weights.
            first = self._record_of(point)
            assert first is not None
            self._apply(first._replace(calls=[]), step)
            self._late.remove(point)
            self.files.is_late = bool(self._late)
            self.handover.install_pending()
            self._note_applied()
        elif not self._worker.handles_a_signal:  # The script's flag for that signal must not stop another worker.
            self._worker.propose(f"passed {point}", self._packed_record(calls, effects, declared))

    def _is_sent_otherwise(self, path: Path, declared: Any) -> bool:
        """An optimizer changes some of its settings by itself, and `state` has its own part of the record."""
        if path[0] == "optimizer":
            return path[-1] in self._settings.own
        return path[0] == "state" and path[1] in declared

    def _packed_record(self, calls: list[Any], effects: dict[str, Any], declared: Any) -> list[Any]:
        effects = effects | {"values": list(map(self._references.hidden_change, effects["values"]))}
        record = [calls, declared, zlib.compress(pack(effects))]
        if len(pack(record)) > FACT_LIMIT:
            record[2] = zlib.compress(pack(effects | {"values": [], "built": "more values than a record holds"}))
        return record

    def agree_on_state(self) -> None:
        own = plain_state(self._setup, self._inventory.holders())
        restore_state(self._setup.state, own, self._worker.agree("final state", own), device_of(self._setup.model))

    def _is_lasting(self, path: Path) -> bool:
        """Whether the variable is from before the loop. One that an epoch creates is created again by the next."""
        return path[:2] in self._variables.initial or path[:1] in self._variables.initial

    # --- a worker that skips it ---------------------------------------------------------------------------

    def can_skip(self, point: str) -> bool | None:
        """Returns False if the record lacks something, and None if no worker has left one."""
        record = self._record_of(point)
        if record is None:
            return None
        return not self._lacking(record)

    def _lacking(self, record: StepRecord) -> str:
        """Name what this worker can get only from its own script: an object, or a text that is no literal."""
        references = self._references

        def find() -> str:
            paths = [change[0] for change in record.values if references.revealed_change(change) is None]
            paths += [path for path, _ in record.kept if any(map(is_reference, references.revealed_path(path)))]
            return next((_variable(path) for path in map(tuple, paths) if self._is_lasting(path)), "")

        return record.built or self._worker.on_rank_0(find)

    def pass_late(self, point: str) -> None:
        """Note that the script itself must run at a point that the job has passed, and tell the user why."""
        if point not in self._late:
            record = self._record_of(point)
            assert record is not None
            reason = self._lacking(record) or "an object"
            show(f"this worker passes through {point} after the others, because only its script can set {reason}")
        self._late.add(point)
        self.files.is_late = True

    def apply(self, point: str, step: int, stop: int) -> None:
        """The point's scheduler calls come after `step` steps, and its end after `stop`."""
        record = self._record_of(point)
        if record is not None:
            name = self._lacking(record)
            if name and name not in self._warned:  # No worker passes such a step late.
                self._warned.add(name)
                log.warning("`%s` has changed in steps that this worker has skipped: declare it in state=", name)
            self._schedules.catch_up(step)
            self._apply(record, stop)

    def _apply(self, record: StepRecord, step: int) -> None:
        """Repeat a record's effects on the schedulers, the variables and `state`, and note what must be fetched."""
        self._schedules.repeat_calls(record.calls)
        if step < self._setup.steps:
            self._schedules.catch_up(step)
        self._has_applied = True
        found = self._variables.find()
        changes = list(filter(None, map(self._references.revealed_change, record.values)))
        self._taken |= dict.fromkeys(map(_variable, self._values.apply(found, changes)))
        if record.declared:
            own = plain_state(self._setup, self._inventory.copies.holders(found))
        else:
            own = {}
        theirs = {
            key: value for key, value in record.declared.items() if ("state", key) not in self._inventory.entries
        }
        restore_state(self._setup.state, own, theirs, device_of(self._setup.model))
        self._settings.set_trained(record.trained)
        self.handover.missed(record.kept, step)
        self.handover.recorded = step
        self.files.missed(record.files)

    def before_script_continues(self) -> None:
        """Call this before the script continues."""
        if not self._late:  # Otherwise the script may have yet to create the objects for what arrives.
            self.handover.receive()
        self._note_applied()

    def _note_applied(self) -> None:
        if self._has_applied:
            self._values.note(self._variables.find())
            self._has_applied = False
            self._passes = 0
            self._layout = self._settings.layout()
        names = [name for name in self._taken if name != "_"]
        if names:
            listed = list_some(names, MAX_NAMED_VARIABLES)
            show(f"this worker has taken values from the steps that it skipped: {listed}")
        self._taken.clear()


def _variable(path: Path) -> str:
    return path_text(path).partition(".")[0]
