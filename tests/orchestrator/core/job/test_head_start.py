"""Workers train while the initial model is uploaded, and nothing counts before that model has arrived."""

import pytest

from anabranch.orchestrator.core.events import InitReady
from anabranch.orchestrator.core.job import head_start, progress
from anabranch.orchestrator.core.members.initial_model import ASK_ANOTHER_S
from anabranch.orchestrator.core.status.view import view
from anabranch.queue.protocol.messages import (
    Capacity,
    JobRecipe,
    JobStatus,
    Leases,
    RangeProgress,
    RangeRequest,
    SendInit,
)
from tests.support.core.bench import Bench, digest, notes, told

BATCH = 8
SAME, OTHER = b"s" * 32, b"o" * 32
CAPACITY = Capacity(least=1, most=BATCH, grain=1, items_per_s=8.0, alone_per_s=8.0)


def waiting(**steps):
    bench = Bench(born=False)
    for name, step in (steps or {"a": 0, "b": 0}).items():
        bench.join(name, can_init=True, step=step)
    return bench


def ask(bench, name, start=0, initial=None):
    """Return the leases that a request gets."""
    request = RangeRequest(
        incarnation=bench.puppets[name].incarnation,
        items=800,
        fingerprint="0" * 16,
        wanted=64,
        after=0,
        recipe=JobRecipe(steps=100, batch=BATCH, start=start),
        capacity=CAPACITY,
        initial=initial,
    )
    return [lease for message in told(Leases, bench.say(name, request)) for lease in message.leases]


def train(bench, name, leases):
    """Report these leases as trained, and wrongly as settled too."""
    held = [RangeProgress(number=lease.number, delivered=lease.stop, settled=lease.stop) for lease in leases]
    bench.puppets[name].extra = {"leases": held, "leased": leases[-1].number, "adopted": [0, 0], "capacity": CAPACITY}
    return bench.elapse(1.5)


def asked(bench):
    return [message.incarnation for message in told(SendInit, bench.log)]


def test_only_the_uploading_worker_gets_ranges_and_none_is_settled():
    bench = waiting()
    assert not ask(bench, "b")
    leases = ask(bench, "a")
    assert told(Leases, train(bench, "a", leases)), "it gets further ranges as it trains"
    job = bench.state.job
    assert (job.done, job.settled, bench.state.orphaned) == (BATCH * len(leases), 0, False)
    bench.elapse(ASK_ANOTHER_S)
    assert (asked(bench), ask(bench, "b")) == ([1, 2], [])
    assert view(bench.state, bench.now)["job"]["step"] == len(leases)
    assert bench.reload().job == job


def test_only_a_worker_with_the_same_model_and_step_shares_the_head_start():
    bench = waiting(a=0, same=0, other=0, later=30)
    assert not ask(bench, "same", initial=SAME), "the uploading worker declares the job"
    ask(bench, "a", initial=SAME)
    assert told(JobStatus, bench.log)[-1].initial == SAME
    asking = {"other": OTHER, "later": SAME, "same": SAME}
    assert [name for name, initial in asking.items() if ask(bench, name, initial=initial)] == ["same"]
    assert bench.state.job.batches == {1: BATCH / 2, 2: BATCH / 2}


@pytest.mark.parametrize(("beside", "together"), [(False, [[], ["a", "same"]]), (True, [[]])])
def test_a_worker_of_the_head_start_shares_an_upload_that_crosses_a_network(beside, together):
    bench = Bench(born=False)
    for name in ("a", "other", "same", "third"):
        bench.join(name, can_init=True, beside=beside and name == "a")
    for name in ("a", "same", "third"):
        ask(bench, name, initial=SAME)
    bench.elapse(2)
    assert [message.together for message in told(SendInit, bench.log)] == together
    bench.join("late", can_init=True, beside=True)
    bench.elapse(2)
    assert (5 in asked(bench)) is not beside, "a worker on the server's machine overtakes only remote ones"


def test_a_head_start_that_is_under_way_invites_nobody():
    bench = waiting()
    train(bench, "a", ask(bench, "a", initial=SAME))
    assert told(JobStatus, bench.log)[-1].initial is None


@pytest.mark.parametrize(("limit", "steps"), [("MAX_DRIFT", 1), ("MAX_SHARE", 101)])
def test_only_one_worker_trains_on_once_they_would_drift_too_far(monkeypatch, limit, steps):
    bench = waiting()
    leases = {name: ask(bench, name, initial=SAME) for name in "ab"}
    train(bench, "b", leases["b"])
    train(bench, "a", leases["a"])
    job = bench.state.job
    assert not job.spares
    monkeypatch.setattr(head_start, limit, job.done / BATCH / steps)
    assert "only one worker trains" in notes("job", bench.elapse(1))[0].reason
    assert (job.batches, list(job.spares)) == ({1: BATCH}, [2])
    bench.send(InitReady(0, "layout", (10, 10), (digest(0, 0), digest(1, 0))))
    assert (job.batches, job.spares) == ({1: BATCH / 2, 2: BATCH / 2}, {})


def test_a_worker_of_the_head_start_uploads_the_model_if_the_first_leaves():
    bench = waiting(a=0, other=0, same=0)
    ask(bench, "a", initial=SAME)
    train(bench, "same", ask(bench, "same", initial=SAME))
    bench.leave("a")
    bench.elapse(1)
    assert asked(bench) == [1, 3]
    assert bench.state.job.done > 0


def test_the_job_is_forgotten_if_its_worker_leaves_first():
    bench = waiting(a=0, b=30)
    train(bench, "a", ask(bench, "a"))
    bench.elapse(ASK_ANOTHER_S)
    assert asked(bench) == [1], "the model of another step does not fit the job"
    bench.leave("a")
    assert "begins again" in notes("job", bench.elapse(1))[0].reason
    assert (asked(bench), bench.state.job, bench.state.data) == ([1, 2], None, None)
    assert ask(bench, "b", start=30)[0].first == 30 * BATCH


def test_a_model_of_another_step_does_not_compete():
    bench = waiting(a=0, b=30)
    bench.elapse(ASK_ANOTHER_S + 1)
    assert asked(bench) == [1]
    assert (ask(bench, "a", start=5), ask(bench, "b", start=30), bench.state.job) == ([], [], None)


def test_a_job_without_steps_left_is_not_finished_before_it_has_a_model():
    bench = waiting(a=100)
    ask(bench, "a", start=100)
    bench.elapse(2)
    assert bench.state.job.stage == "training"


def test_the_estimated_speedup_counts_the_head_start_and_the_last_transfers():
    bench = waiting()
    ask(bench, "a")
    bench.state.job.done = 20 * BATCH
    bench.state.members[1].capacity = CAPACITY.model_copy(update={"items_per_s": 4.0, "alone_per_s": 4.0})
    bench.send(InitReady(0, "layout", (10, 10), (digest(0, 0), digest(1, 0))))
    ask(bench, "b")
    puppet = bench.puppets["b"]
    puppet.fragments, puppet.extra = 2, {"transfer_s": 2.5}
    puppet.__post_init__()
    bench.send(puppet.heartbeat())
    assert progress.speedup(bench.state, bench.state.job) == pytest.approx(100 / (20 / 0.5 + 80 / 1.5 + 2 * 5))


def test_a_worker_that_follows_another_at_once_begins_with_its_untrained_ranges():
    bench = Bench()
    bench.join("a")
    assert ask(bench, "a")[0].range == 0
    bench.leave("a")
    bench.join("b")
    assert ask(bench, "b")[0].range == 0
