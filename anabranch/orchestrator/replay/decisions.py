"""Replay of a journal through a fresh core, comparing the kind, order and content of every decision.

Reworded reasons are counted but are not differences. Checksums of earlier releases include free text, so they are
verified by substituting the recorded wording. All other content is then checked exactly.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch._util.recordings import ReplayResult, read_frames
from anabranch._util.values import count_text
from anabranch.errors import UsageError
from anabranch.orchestrator.core.events import Event
from anabranch.orchestrator.core.instructions import Instruction
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.stored_state import pack_record
from anabranch.orchestrator.replay import journal
from anabranch.orchestrator.replay.rules import RevisionRules, revision_of, rules_of
from anabranch.queue.protocol.messages import REASON_LIMIT, VERDICT_REASON_LIMIT, unpack

#: Free text in the state. Decisions depend only on whether it is empty.
_TEXT_FIELDS = frozenset({"reason", "failure", "gone", "leave", "refused_for", "overclaims"})


@dataclass
class Replayed(ReplayResult):
    """The result of replaying a run's journal of decisions."""

    segments: int = 0
    terms: int = 0
    events: int = 0
    batches: int = 0
    decisions: int = 0
    reworded: int = 0  # decisions that match except for the text of their reason

    @property
    def done(self) -> str:
        what = f"{self.decisions:,} decisions in {self.batches:,} batches over {self.events:,} events"
        if self.reworded:
            note = f" (wording was not compared: it differs in {self.reworded:,} of the reasons)"
        else:
            note = ""
        return f"{what}, {count_text(self.terms, 'term')}{note}"


Watch = Callable[[Core, Event | Decisions, float], None]


def replay_decisions(
    paths: list[Path],
    on_segment: Callable[[Path, Replayed], None] = lambda path, so_far: None,
    watch: Watch = lambda core, what, now: None,
) -> Replayed:
    """Replay segments in order up to the first difference. `watch` receives every event and batch.

    Each segment is decided by the rules of its own revision, so `watch` takes its classes from `rules_of`.
    """
    if not paths:
        raise UsageError("no journal found: `anabranch orchestrator` and `up` with --dir RUN write RUN/journal")
    total = Replayed()
    core = None
    for path in paths:
        core = _replay_segment(path, core, total, watch)
        on_segment(path, total)
        if total.difference is not None:
            total.difference = f"{path.name}: {total.difference}"
            break
    if not total.segments and total.difference is None:
        raise UsageError(f"{paths[0].parent} contains no readable state, so nothing was compared")
    return total


def _replay_segment(path: Path, before: Core | None, total: Replayed, watch: Watch) -> Core | None:
    """Replay one segment. Within a term, it must start in the state of `before`, the previous segment's core."""
    core: Core | None = None
    out: Decisions | None = None
    now = 0.0
    for frame in read_frames(path):
        if frame[0] == journal.IMAGE:
            rules = rules_of(revision_of(frame[2]))
            begins = rules.from_image(frame[2])
            core = rules.core(begins)
            same_term = before is not None and before.state.nonce == core.state.nonce
            total.segments += 1
            if not same_term:
                total.terms += 1
            gap = len(frame) > 3 and frame[3]
            # Both in the form of these rules: the recording release may have had fewer fields.
            if before is not None and same_term and not gap and _comparable(before.state) != _comparable(begins):
                total.difference = "its initial state differs from the final state of the previous segment"
                return core
            continue
        if core is None:
            total.difference = "it does not begin with a state"
            return None
        match frame[0]:
            case journal.EVENT:
                event, now = rules.journal.read_event(frame, core.state.spec.name)
                core.step(event, now)
                watch(core, event, now)
                total.events += 1
            case journal.TAKEN:
                out = core.take(everything=frame[1])
                total.difference = _compare(rules, out, frame[2], now, total)
                if out is not None:
                    watch(core, out, now)
                total.batches += 1
                total.decisions += len(frame[2])
            case journal.STORED:
                assert out is not None
                core.stored(out, frame[1], frame[2])
        if total.difference is not None:
            return core
    return core


def _comparable(state: State) -> bytes:
    def strip(value: Any, key: object = None) -> Any:
        if isinstance(value, dict):
            return {name: strip(item, name) for name, item in value.items()}
        if isinstance(value, list):
            return [strip(item) for item in value]
        if isinstance(value, str) and key in _TEXT_FIELDS:
            return bool(value)
        return value

    rules = rules_of(state.revision)
    loaded = rules.from_image(rules.image(state))  # Loading turns a float field's 16 into 16.0, with other bytes.
    return pack_record(strip(unpack(rules.image(loaded))))


def _recorded_wording(batch: Decisions, recorded: list[list[Any]]) -> Callable[[str], str]:
    """Map a batch's texts to the recorded ones. Messages quote a reason whole, truncated or without its prefix."""
    pairs = [(instruction.reason, old[1]) for instruction, old in zip(batch.instructions, recorded, strict=False)]
    texts = {new.partition(": ")[2]: old.partition(": ")[2] for new, old in pairs if ": " in new}
    for limit in (VERDICT_REASON_LIMIT, REASON_LIMIT, None):
        texts |= {new[:limit]: old[:limit] for new, old in pairs}
    return lambda text: texts.get(text, text)


def _old_checksums(rules: RevisionRules, instruction: Instruction, wording: Callable[[str], str]) -> Iterator[int]:
    """Yield the checksum with the recorded text for each length limit, which only the old text may have exceeded."""
    for limit in (None, VERDICT_REASON_LIMIT, REASON_LIMIT):
        yield rules.journal.decision_record(instruction, lambda text: wording(text)[:limit])[2]  # noqa: B023


def _compare(
    rules: RevisionRules, batch: Decisions | None, recorded: list[list[Any]], now: float, total: Replayed
) -> str | None:
    """Describe the first difference between a batch and its record, and count reworded reasons."""
    if batch is None:
        return f"at {now:.3f} s the replay decides nothing, but the journal has {len(recorded)} decisions"
    where = f"batch {batch.number}, at {now:.3f} s"
    wording = _recorded_wording(batch, recorded)
    for index, instruction in enumerate(batch.instructions):
        kind, reason, checksum = rules.journal.decision_record(instruction)
        if index >= len(recorded):
            return f"{where}: the replay decides {kind} “{reason}”, which is not in the journal"
        if kind != recorded[index][0]:
            then = f"{recorded[index][0]} “{recorded[index][1]}”"
            return f"{where}, decision {index + 1}: the journal has {then}, but the replay decides {kind} “{reason}”"
        if checksum != recorded[index][2] and recorded[index][2] not in _old_checksums(rules, instruction, wording):
            return (
                f"{where}, decision {index + 1}: {kind} “{reason}” has different content in the replay: "
                f"{instruction!r:.400}"
            )
        if reason != recorded[index][1]:
            total.reworded += 1
    if len(recorded) > len(batch.instructions):
        kind, reason, _ = recorded[len(batch.instructions)]
        return f"{where}: the journal has {kind} “{reason}”, which the replay does not decide"
    return None
