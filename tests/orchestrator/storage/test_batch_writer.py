"""From a batch of instructions to writes and broadcast messages (what goes to the event log: `test_event_log.py`)."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import cast

import numpy as np
import pytest

from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.stored_state import image
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.model.version import Version
from anabranch.orchestrator.reporting.event_log import EventLog
from anabranch.orchestrator.storage.batch_writer import BatchWriter, in_envelopes
from anabranch.queue.client.scripts import Transaction
from anabranch.queue.protocol import messages as msg
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.record_changes import NEW_PREFIX
from anabranch.queue.protocol.records import RunRecord
from tests.support.core.bench import Bench, claim, make_spec, one, only, told
from tests.support.core.broadcasts import MERGED, MESSAGES, VERDICT

KEYS = Keys("run")
Write = tuple[str, str, tuple[bytes | str | int, ...]]  # operation, key, arguments


def version(digest: bytes) -> Version:
    """A version whose Θ and momentum are told apart by their claims' digests."""
    zeros = np.zeros(1, dtype=np.float32)
    theta, momentum = claim("_", digest), claim("_").model_copy(update={"id": "cd", "digest": digest})
    return Version(zeros, zeros, {"theta": theta, "momentum": momentum})


def describe(
    *instructions: do.Instruction, state: State | None = None, read: str = "", event_log: EventLog | None = None
) -> Transaction:
    """`read`: the id of a payload that a checkpoint needs."""
    global_model = SimpleNamespace(
        prepared={3: version(b"2" * 32)},
        versions=[version(b"1" * 32)],
        uncommitted=None,
        store=SimpleNamespace(being_read=Counter([read])),
        trouble=None,
    )
    core = Core(state or State(make_spec(), "bench"))
    batch_writer = BatchWriter(
        KEYS, core, cast(GlobalModel, global_model), event_log or EventLog(None), RunRecord(core.state.spec, None)
    )
    return batch_writer.describe(Decisions(1, instructions, True), now=0.0)[0]


def operations(transaction: Transaction) -> list[Write]:
    names, rest = transaction.script_keys, list(transaction.script_arguments)
    result: list[Write] = []
    while rest:
        name, index, count, *rest = rest
        assert isinstance(index, int)
        assert isinstance(count, int)
        result.append((str(name), names[index - 1], tuple(rest[:count])))
        rest = rest[count:]
    return result


def written(*instructions: do.Instruction) -> list[Write]:
    """The writes that instructions add to the transaction, besides event log, broadcasts and the core's own state."""
    everything = [w for w in operations(describe(*instructions)) if w[1] not in (KEYS.event_log, KEYS.broadcast)]
    return [w for w in everything if w[1] != KEYS.state or w[0] not in {"hset", "hdel"}]


def heard(*instructions: do.Instruction) -> list[msg.Message]:
    """What members read on the broadcast."""
    envelopes = [arguments[-1] for name, _, arguments in operations(describe(*instructions)) if name == "broadcast"]
    return [msg.decode(envelope, "run") for envelope in envelopes if isinstance(envelope, bytes)]


# --- writes -----------------------------------------------------------------------------------------------


def test_consumed_entries_are_deleted_from_their_inbox() -> None:
    assert written(do.Consume("merged", "a", (b"1-0", b"2-0"))) == [
        ("xdel", KEYS.contributions("a"), (b"1-0", b"2-0"))
    ]


def test_consumed_commands_are_deleted_from_the_control_stream() -> None:
    assert written(do.Consume("command read", "", (b"1-0",))) == [("xdel", KEYS.control, (b"1-0",))]


def test_booked_tokens_are_added_up_inside_redis() -> None:
    assert written(do.Book("merged", 7, 3, "applied", 500)) == [("hincrby", KEYS.ledger, ("7:3:applied", 500))]


def test_nothing_is_written_for_no_tokens() -> None:
    assert written(do.Book("late", 7, 3, "rejected", 0)) == []


def closing(last_of_name: bool) -> do.CloseBooks:
    return do.CloseBooks("closed", 7, "a", 5, ((10, 0, 2), (0, 3, 0)), last_of_name)


def test_closed_books_are_folded_into_the_runs() -> None:
    increments = [w for w in written(closing(True)) if w[0] == "hincrby"]
    assert [arguments for _, _, arguments in increments] == [
        ("departed:0:applied", 10),
        ("departed:0:lost", 2),
        ("departed:1:rejected", 3),
    ]
    (removed,) = [w for w in written(closing(True)) if w[0] == "hdel"]
    assert removed[2] == (
        "7:0:applied",
        "7:0:rejected",
        "7:0:lost",
        "7:1:applied",
        "7:1:rejected",
        "7:1:lost",
    )


def test_the_last_incarnation_of_a_name_takes_its_streams_along() -> None:
    dropped = [(name, key) for name, key, _ in written(closing(True)) if name in {"unlink", "drop_if_empty"}]
    assert dropped == [("unlink", KEYS.progress("a")), ("drop_if_empty", KEYS.contributions("a"))]
    assert not [w for w in written(closing(False)) if w[0] in {"unlink", "drop_if_empty"}]


def test_the_inbox_of_somebody_who_was_not_let_in_is_dropped_if_it_is_empty() -> None:
    assert written(do.ForgetInbox("no member was admitted", "a")) == [("drop_if_empty", KEYS.contributions("a"), ())]


def test_a_new_timeline_makes_broadcast_numbers_jump() -> None:
    assert written(do.NewTimeline("lost", "1-x", 1000)) == [("hincrby", KEYS.state, ("broadcast", 1000))]


def test_a_commit_keeps_the_new_blobs_and_lets_the_old_ones_run_out() -> None:
    blobs = [(name, key) for name, key, _ in written(do.Commit("all arrived", 3, 0, 1))]
    theta, momentum = KEYS.blob("_", "ab", 0), KEYS.blob("_", "cd", 0)
    new = [("exists", theta), ("persist", theta), ("exists", momentum), ("persist", momentum)]
    assert blobs == [*new, ("expire", theta), ("unlink", momentum)]


def test_what_a_checkpoint_still_reads_is_not_deleted_at_once() -> None:
    writes = operations(describe(do.Commit("all arrived", 3, 0, 1), read="cd"))
    assert ("expire", KEYS.blob("_", "cd", 0)) in [(name, key) for name, key, _ in writes]


def test_describing_a_batch_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 0.0)  # else the event log's remark of when differs now and then
    bench = Bench()
    bench.worker("a")
    before = image(bench.state)
    first = describe(*bench.log[-1:], state=bench.state).script_arguments
    assert describe(*bench.log[-1:], state=bench.state).script_arguments == first
    assert image(bench.state) == before


def test_what_records_say_of_a_data_range_is_whole_in_all_or_in_none() -> None:
    """The release before reads whole records alone. It would count a range twice, or never, that is done in one of
    them and somebody's in another."""
    bench = Bench()
    number = bench.worker("a").incarnation
    bench.say("a", msg.RangeRequest(incarnation=number, items=100, fingerprint="ab" * 16, wanted=1, after=0))
    core, global_model = bench.engine.core, SimpleNamespace(prepared={}, versions=[], uncommitted=None, trouble=None)
    batch_writer = BatchWriter(
        KEYS, core, cast(GlobalModel, global_model), EventLog(None), RunRecord(core.state.spec, None)
    )

    def stored() -> set[str]:
        """Records of which only changes are written."""
        batch = core.take(everything=True)
        assert batch is not None
        writes = operations(batch_writer.describe(batch, bench.now)[0])
        core.stored(batch, 0, bench.now)
        [fields] = [arguments for name, key, arguments in writes if (name, key) == ("hset", KEYS.state)]
        return {str(name) for name in fields[::2] if str(name).startswith(NEW_PREFIX)}

    stored()
    bench.elapse(1.0)
    assert {"new:core", f"new:member:{number}"} <= stored(), "nothing but figures has changed"
    bench.puppets["a"].extra = {"leased": 1}  # and it no longer holds that range
    bench.elapse(1.0)
    assert not stored()


def test_nothing_is_left_of_members_that_a_copy_replaces() -> None:
    core = Core(State(make_spec(), "bench"))
    global_model = SimpleNamespace(versions=[])
    batch_writer = BatchWriter(
        KEYS, core, cast(GlobalModel, global_model), EventLog(None), RunRecord(core.state.spec, None)
    )
    opening = operations(batch_writer.opening(None, restored=[7]))
    removed = [arguments for name, _, arguments in opening if name == "hdel"]
    assert removed == [("member:7", "new:member:7", "own:7")]
    assert {key.rpartition(":")[2] for name, key, _ in opening if name == "unlink"} == {"ledger", "history"}


def test_a_copy_that_is_put_back_is_stored_whole() -> None:
    """With its ledger, and those of who has left; what it takes the place of is deleted."""
    bench = Bench()
    bench.worker("a")
    state, lost = bench.state, claim("_").model_copy(update={"id": "ef"})
    state.members[1].account.applied[:], state.departed_books = [5, 0], [[1, 0, 2], [0, 0, 0]]
    global_model = SimpleNamespace(versions=[version(b"1" * 32), version(b"2" * 32)])
    batch_writer = BatchWriter(
        KEYS, Core(state), cast(GlobalModel, global_model), EventLog(None), RunRecord(state.spec, None)
    )
    writes = operations(batch_writer.opening("this life", restored=[], broadcast=7, replaced=[lost]))
    booked = ("1:0:applied", 5, "departed:0:applied", 1, "departed:0:lost", 2)
    assert ("hset", KEYS.ledger, booked) in writes
    assert writes.index(("unlink", KEYS.ledger, ())) < writes.index(("hset", KEYS.ledger, booked))
    assert ("hset", KEYS.state, ("server", "this life")) in writes
    assert ("hincrby", KEYS.state, ("broadcast", 7)) in writes
    assert ("unlink", KEYS.blob("_", "ef", 0), ()) in writes
    named = {str(arguments[0]) for name, key, arguments in writes if (name, key) == ("hset", KEYS.state)}
    assert named == {"server", "fragment:0", "momentum:0", "fragment:1", "momentum:1"}


def test_after_an_end_in_order_no_server_is_suspected() -> None:
    core = Core(State(make_spec(), "bench"))
    batch_writer = BatchWriter(
        KEYS, core, cast(GlobalModel, SimpleNamespace()), EventLog(None), RunRecord(core.state.spec, None)
    )
    assert ("hdel", KEYS.state, ("server",)) in operations(batch_writer.parting())


def test_while_the_file_cannot_be_written_the_stream_keeps_its_events() -> None:
    def shortened(event_log: EventLog) -> list[str]:
        writes = operations(describe(do.Note("a is back", "back"), event_log=event_log))
        return [name for name, key, _ in writes if key == KEYS.event_log]

    event_log = EventLog(None)
    assert shortened(event_log) == ["xadd", "trim"]
    event_log.failing = True
    assert shortened(event_log) == ["xadd"]


# --- messages ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: str(message.type))
def test_what_members_are_told(message: msg.Message) -> None:
    assert heard(do.Send("why", message)) == [message]


def test_what_only_the_synchronizer_needs_is_not_broadcast() -> None:
    assert not heard(
        do.Consume("", "a", (b"1-0",)),
        do.Book("", 7, 0, "lost", 1),
        do.SetTimer("", "sweep", 0.5),
        do.Merge("", 1, 0, 0, ()),
        do.Note("", "rejected"),
        do.Note("", "gone"),
        do.Note("", "back"),
        do.Checkpoint(""),
    )


def test_a_commit_with_hundreds_of_wordy_verdicts_fits_envelopes() -> None:
    verdicts = [VERDICT.model_copy(update={"incarnation": i, "reason": "x" * 160}) for i in range(1000)]
    parts = in_envelopes(MERGED.model_copy(update={"verdicts": verdicts}), "run")
    assert isinstance(parts[-1], msg.Merged), "last: who reads of a version knows what became of its own work"
    told_of = [v.incarnation for m in parts if isinstance(m, msg.Merged | msg.Verdicts) for v in m.verdicts]
    assert told_of == list(range(1000)), "each verdict once"
    assert all(len(msg.encode(message, "run")) <= msg.ENVELOPE_LIMIT for message in parts)


def test_the_reasons_in_a_list_of_verdicts_are_cut_short() -> None:
    bench = Bench(make_spec(quorum=2))
    bench.worker("a")
    bench.worker("b")
    bench.steps(a=2, b=2)
    offer = bench.offer("b")
    bench.send_offer(offer)
    bench.fetch_failed(offer, "x" * 5000)
    bench.worker("c")
    bench.contribute("a")
    [merged] = told(msg.Merged, bench.merge(one(do.Merge, bench.contribute("c"))))
    assert [len(v.reason) for v in merged.verdicts if not v.applied] == [160]


def test_what_the_core_decides_in_a_round_can_be_described() -> None:
    bench = Bench()
    bench.worker("a")
    bench.steps(a=2)
    bench.merge(one(do.Merge, bench.contribute("a")))
    tells = only(do.Send, bench.log)
    assert [message.type for message in heard(*tells)] == ["born", "welcome", "call", "merged"]
    assert all(len(msg.encode(tell.message, "run")) < 2048 for tell in tells)
    assert only(do.Consume, bench.log)
