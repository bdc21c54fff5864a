"""Brings the averages and kept weights of a loop (`inventory.py`) to the workers that have missed their changes.

They are as large as the model, so they are sent on only three occasions: a worker asks for them, a worker leaves, or
the job ends. Rank 0 makes all decisions, because a script may keep them on that rank alone.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Iterable
from threading import Thread
from typing import Any

from anabranch.engines.job_worker.result import AVERAGE_WAIT_S, MAX_MISSED_SHARE
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.refusal import refuse
from anabranch.errors import AnabranchError, UsageError
from anabranch.frontends.share_loop.samples import overwrite
from anabranch.frontends.share_loop.state import stored
from anabranch.frontends.share_loop.state.inventory import TensorInventory, VariableEntry
from anabranch.frontends.share_loop.state.variables import LoopVariables, Path, path_text
from anabranch.identity.disclosure.references import References
from anabranch.workers.common.notes import is_rank_0, show

log = logging.getLogger("anabranch.worker")

MOVING = "moving tensors"
REQUEST = "request for tensors"
OFFER = "offer of tensors"
# An average may miss this many steps in a row, or this share of the job, before it is asked for.
GAP_STEPS = 4
GAP_SHARE = 0.02
ANSWER_TTL_S = 300.0
MAX_ANSWERS = 3  # that one worker has on the server at a time
LEAVING_TTL_S = 24 * 3600.0
LEAVING_UPLOAD_S = 15.0  # A preempted machine must still have time for its last update.
FINAL_TTL_S = 3600.0
KEPT_WEIGHTS_WAIT_S = 120.0  # to wait after the loop for a worker that has the kept weights

ReceivedTensors = tuple[Path, bytes, bool]  # a holder's path and data, and whether it is moving


class Handover:
    """Sends a loop's moving averages and saved copies of weights to the workers that have missed their changes.

    A worker that misses changes calls `skipped` or `missed`, and then `receive` between its steps. Every worker calls
    `serve` between its steps, and at the end either `unify` or `leave`.

    Attributes:
        gap: The most steps in a row that a moving holder may miss.
        recorded: The step of the last point that this worker has passed or applied.
    """

    def __init__(
        self,
        worker: JobWorker,
        inventory: TensorInventory,
        variables: LoopVariables,
        references: References,
        steps: int,
    ) -> None:
        self._worker = worker
        self._inventory = inventory
        self._variables = variables
        self._steps = steps
        self._references = references
        self._hidden = references.hidden_path
        self._revealed = references.revealed_path
        self._entries = inventory.entries
        self._name = secrets.token_hex(8)
        self.gap = max(GAP_STEPS, int(GAP_SHARE * steps))
        self.recorded = 0
        self._is_waiting = False  # the same on all ranks
        self._pending: dict[Path, ReceivedTensors] = {}  # The script has yet to create their objects.
        self._announced: set[Path] = set()
        self._asked: set[tuple[Path, int]] = set()
        self._tried: set[tuple[int, int]] = set()  # offers, with the step that was needed
        self._claimed: set[int] = set()  # requests
        self._closed: set[int] = set()
        self._answered_at: list[float] = []

    # --- a worker that has missed changes -----------------------------------------------------------------

    def skipped(self, first: int, stop: int) -> None:
        """All ranks call this when the worker has skipped these steps."""
        if stop - first <= self.gap:
            return
        for path in self._worker.on_rank_0(lambda: self._worker.facts.series(MOVING)):
            entry = self._inventory.set_moving(self._revealed(path))
            self._is_waiting = True
            entry.lacks = stop - self.gap
            entry.missed = max(entry.missed, stop - first)

    def missed(self, holders: Iterable[Any], step: int) -> None:
        """All ranks call this with the kept holders of a record that they apply, and whether each accumulates."""
        for path, accumulates in holders:
            self._is_waiting = True
            entry = self._entries.setdefault(self._revealed(path), VariableEntry())
            if not entry.is_moving:
                entry.lacks = step
                entry.has_gap = True
                entry.accumulates |= accumulates

    def receive(self) -> None:
        """All ranks call this between steps. It asks for what is lacking, and does not wait for the answer."""
        if self._is_waiting:
            received, self._is_waiting = self._worker.on_rank_0(self._fetch)
            for path in self._install(received):
                show(f"this worker has received `{path_text(path)}` from another worker")

    def _fetch(self) -> tuple[list[ReceivedTensors], bool]:
        """Return the offered holders that this worker needs, and whether it still lacks any."""
        facts = self._worker.facts
        received = list[ReceivedTensors]()
        for number, (listed, step, missed, reference) in reversed(list(enumerate(facts.series(OFFER)))):
            path = self._revealed(listed)
            entry = self._entries.get(path)
            if entry is None or entry.lacks is None or (number, entry.lacks) in self._tried:
                continue
            self._tried.add((number, entry.lacks))
            if step < entry.lacks or missed > entry.missed:
                continue
            data = self._download(path, reference)
            if data:
                received.append((path, data, entry.is_moving))
                entry.lacks = None
                entry.missed = missed
                entry.has_gap = False
        lacking = {(path, entry.lacks) for path, entry in self._entries.items() if entry.lacks is not None}
        if not self._worker.complete:
            for path, step in lacking - self._asked:
                facts.append(REQUEST, [self._hidden(path), step, self._entries[path].missed, self._name])
                name = path_text(path)
                show(f"`{name}` has changed while this worker was absent, so it asks the other workers for it")
        self._asked |= lacking
        return received, bool(lacking)

    def _download(self, path: Path, reference: Any) -> bytes | None:
        try:
            return self._worker.facts.attachments.download(reference)
        except AnabranchError as error:
            log.warning("another worker's `%s` cannot be read: %s", path_text(path), error)
            return None

    def install_pending(self) -> None:
        """Install what arrived before the script had created its object."""
        self._install(list(self._pending.values()))

    def _install(self, received: list[ReceivedTensors]) -> list[Path]:
        for path, data, is_moving in received:
            if self._inventory.copies.install(path, data, is_moving=is_moving):
                self._inventory.note(self._variables.find(), path)
                self._pending.pop(path, None)
            elif is_rank_0():
                self._pending[path] = path, data, is_moving
        return [path for path, _, _ in received if path not in self._pending]

    # --- a worker that has them ---------------------------------------------------------------------------

    def serve(self, step: int) -> None:
        """Answer the other workers between steps. The first worker to claim a request uploads in the background."""
        if not self._entries or not is_rank_0():
            return
        facts = self._worker.facts
        self._announce()
        for number, (listed, needed, missed, asker) in enumerate(facts.series(REQUEST)):
            if number in self._closed or asker == self._name:
                continue
            path = self._revealed(listed)
            entry = self._entries.get(path)
            if entry is None:
                continue
            donor = facts.known(f"donor {number}")
            if donor is not None:
                self._closed.add(number)
                if donor == self._name:
                    self._answered_at.append(time.monotonic())
                    upload = self._offering([path], step, ANSWER_TTL_S, FINAL_TTL_S)
                    Thread(target=upload, name="anabranch handover", daemon=True).start()
            elif number not in self._claimed and self._can_answer(entry, step, needed, missed):
                self._claimed.add(number)
                facts.propose(f"donor {number}", self._name)

    def _can_answer(self, entry: VariableEntry, step: int, needed: int, missed: int) -> bool:
        answers = sum(time.monotonic() - at < ANSWER_TTL_S for at in self._answered_at)
        return self._as_of(entry, step) >= needed and entry.missed < max(1, missed) and answers < MAX_ANSWERS

    def _announce(self) -> None:
        for path in {path for path, entry in self._entries.items() if entry.is_moving} - self._announced:
            self._announced.add(path)
            self._worker.facts.append(MOVING, self._hidden(path))

    def _as_of(self, entry: VariableEntry, step: int) -> int:
        """Return the step up to which this worker's holder has all changes, or -1 if it lacks some."""
        if entry.is_moving:
            return step
        if entry.lacks is None:
            return self.recorded
        return -1

    def leave(self, step: int) -> None:
        """Offer all holders to the other workers and to later ones, before this worker leaves the job."""
        if self._entries and is_rank_0() and self._worker.has_trained:
            self._announce()
            paths = sorted(self._entries, key=lambda path: self._entries[path].is_moving)
            self._offering(paths, step, LEAVING_TTL_S, LEAVING_UPLOAD_S)()

    def _offering(self, paths: list[Path], step: int, ttl_s: float, within_s: float) -> Callable[[], None]:
        """Copy the holders now, and return a function that uploads them."""
        facts = self._worker.facts
        until = time.monotonic() + within_s
        offers = []
        for path in paths:
            entry = self._entries[path]
            as_of = self._as_of(entry, step)
            data = self._packed(path) if as_of >= 0 else None
            if data:
                offers.append((path, as_of, entry.missed, data))

        def upload() -> None:
            for path, as_of, missed, data in offers:
                try:
                    reference = facts.attachments.upload(data, ttl_s, max(0.0, until - time.monotonic()))
                    facts.append(OFFER, [self._hidden(path), as_of, missed, reference])
                except AnabranchError as error:
                    log.warning("`%s` has not reached the other workers: %s", path_text(path), error)

        return upload

    def _packed(self, path: Path) -> bytes | None:
        holder = self._inventory.holders().get(path)
        if holder is None or not holder.is_sendable:
            return None
        only_buffers = not holder.originals and not self._entries[path].has_trained_parameters
        return self._inventory.copies.packed(holder, only_buffers=only_buffers)

    # --- the end ------------------------------------------------------------------------------------------

    def unify(self, *, moving: bool, has_loaded: bool = False) -> None:
        """Give all workers one worker's moving holders when the job is finished, and the others after the loop.

        A script that `has_loaded` its own kept weights gets the common ones in its model too.
        """
        inventory = self._inventory
        loaded = [
            path for path, holder in inventory.holders().items() if has_loaded and inventory.equals_model(holder)
        ]

        self.receive()
        self._load_averages_from_weights()

        def choose() -> list[ReceivedTensors]:
            paths = [path for path, entry in self._entries.items() if entry.is_moving or not moving]
            # Two workers may each wait for what the other has.
            paths.sort(key=lambda path: self._entries[path].lacks is not None)
            return [(path, data, moving) for path in paths if (data := self._final(path))]

        self._install(self._worker.on_rank_0(choose))
        self.install_pending()
        if not moving:
            for path in self._pending:
                refuse(f"another worker's `{path_text(path)}` has no place in this script: create it before the loop")
        for path in loaded:
            if path in self._entries:
                overwrite((weights, own) for own, weights in inventory.copies.pairs(inventory.holders()[path]))

    def _load_averages_from_weights(self) -> None:
        """Fill each `ema` that the job has as a set of the model's weights, which must pass through the model."""
        worker = self._worker
        inventory = self._inventory
        averages = worker.on_rank_0(lambda: stored.averages_as_weights(worker.facts, self._entries))
        for path, (reference, counters) in averages.items():
            holder = inventory.holders()[path]
            worker.result.load_published(reference)
            overwrite(inventory.copies.pairs(holder))
            worker.result.load_final()
            for name, value in counters.items():
                if name in holder.tensors:
                    holder.tensors[name].fill_(value)
                else:
                    holder.attributes[name] = value
            inventory.note(self._variables.find(), path)
            self._entries[path].lacks = None
            self._entries[path].is_final = True

    def _final(self, path: Path) -> bytes | None:
        """Return the job's final value of a holder, unless this worker has it."""
        facts = self._worker.facts
        entry = self._entries[path]
        if entry.is_final:
            return None
        key = stored.final_key(facts, path, self._references)
        if entry.lacks is not None and not entry.is_moving:
            wait_s = KEPT_WEIGHTS_WAIT_S
        else:
            wait_s = AVERAGE_WAIT_S * entry.missed / self._steps
        own = None
        found = facts.awaited(key, wait_s)
        if found is None:
            self._check_complete(path, entry)
            if facts.are_shared and (data := self._packed(path)):
                own = [facts.attachments.upload(data, FINAL_TTL_S)]
                found = facts.agree(key, own)
        entry.lacks = None
        entry.missed = 0
        entry.is_final = True
        if found is None or found == own:
            return None
        return facts.attachments.download(found[0])

    def _check_complete(self, path: Path, entry: VariableEntry) -> None:
        """Stop or warn if this worker's holder lacks changes, now that no other worker will provide it."""
        name = path_text(path)
        holder = self._inventory.holders().get(path)
        if not self._worker.has_trained and (entry.lacks is not None or not self._worker.facts.are_shared):
            raise UsageError(
                f"the job is finished, but the run does not have its moving average or kept weights `{name}`: take "
                "them from a worker that has trained. `anabranch export` gives the final weights without them"
            )
        recovers = entry.is_moving or path[0] == "ema" or (holder is not None and not holder.originals)
        if entry.lacks is not None and not (recovers and entry.has_changed):
            refuse(
                f"`{name}` was changed by step {entry.lacks:,} on a worker that has ended without handing it over, "
                "so this script must not use its own. `anabranch export` gives the final weights, and with --best "
                "those of the best job.report(loss)"
            )
        elif entry.missed > MAX_MISSED_SHARE * self._steps or (entry.lacks is not None and not entry.is_moving):
            log.warning("`%s` lacks the updates of steps that other workers trained and did not hand over", name)
