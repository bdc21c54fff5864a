"""If the host's link is too slow for four workers of an unchanged loop, two train and the others download nothing."""

import pytest

from anabranch.frontends.unchanged_loop.catching_up import CatchUp
from anabranch.queue.protocol.messages import JobReport
from tests.support.core.bench import notes
from tests.support.core.linked_loop import LinkedLoop

UPDATE_S = 8.0


def deferred(loop):
    return [name for name, worker in loop.workers.items() if worker.is_deferred]


def rested():
    loop = LinkedLoop(4, UPDATE_S)
    loop.run_until(lambda: len(deferred(loop)) == 2, most_s=150)
    return loop


@pytest.mark.slow
def test_two_workers_are_faster_than_four_or_one():
    loop = rested()
    assert loop.run(epochs=5) > 1.15
    assert loop.training == ["w0", "w1"]
    assert deferred(loop) == ["w2", "w3"]
    assert "without downloads: w2 and w3" in notes("spares", loop.bench.log)[-1].reason


@pytest.mark.slow
def test_a_long_evaluation_does_not_look_like_a_hang_beside_the_waiting_spares():
    loop = rested()
    loop.evaluation_s = 45.0
    said = len(notes("spares", loop.bench.log))
    loop.run(epochs=loop.workers["w0"].epochs + 2)
    assert len(notes("spares", loop.bench.log)) == said


@pytest.mark.slow
def test_the_rest_ends_for_good_if_the_workers_own_links_are_the_slow_ones():
    loop = LinkedLoop(4, 28.0)
    loop.shares_link = False
    loop.run_until(lambda: deferred(loop), most_s=200)
    loop.run_until(lambda: not deferred(loop), most_s=200)
    assert loop.training == ["w0"]


@pytest.mark.slow
def test_a_futile_rest_is_tried_only_once():
    loop = LinkedLoop(4, 18.0)
    loop.shares_link = False
    loop.run_until(lambda: deferred(loop), most_s=100)
    loop.run_until(lambda: len(loop.training) == 4, most_s=100)
    said = len(notes("spares", loop.bench.log))
    loop.run(epochs=8)
    assert len(notes("spares", loop.bench.log)) == said


@pytest.mark.slow
def test_a_slow_start_does_not_end_the_rest():
    loop = rested()
    loop.batch_s[2] = 0.8
    began = loop.bench.now
    loop.run_until(lambda: loop.bench.now > began + 75, most_s=80)
    assert loop.training == ["w0", "w1"]


@pytest.mark.slow
def test_a_later_worker_rests_too():
    loop = rested()
    loop.join("late", 1.0)
    loop.workers["late"].puppet.adopted = [fragment.version for fragment in loop.bench.state.fragments]
    loop.run_until(lambda: len(deferred(loop)) == 3, most_s=250)
    assert len(loop.training) == 2


def test_the_files_of_a_spare_count_only_long_after_its_rest():
    catch_up = CatchUp()
    assert not catch_up.problem_of_rest(100)
    catch_up.note_rest(90)
    assert "old weights up to batch 90" in catch_up.problem_of_rest(100)
    assert not catch_up.problem_of_rest(200)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["death", "setting", "end", "new leader"])
def test_the_spares_download_again(event):
    loop = rested()
    if event == "death":
        loop.workers["w1"].puppet.silent = True
    elif event == "setting":
        loop.bench.command("set", "job.spares", False)
    elif event == "end":
        loop.bench.say("w0", JobReport(incarnation=loop.workers["w0"].puppet.incarnation, what="stop"))
    else:
        loop.bench.engine.succeed(loop.bench.reload())
    loop.run_until(lambda: "w2" not in deferred(loop), most_s=12)


@pytest.mark.slow
def test_a_spare_takes_over_only_with_recent_weights():
    loop = rested()
    loop.run(epochs=5)
    for name in loop.training:
        loop.workers[name].puppet.silent = True
    state = loop.bench.state
    spare = loop.workers["w2"].puppet
    assert state.fragments[0].version > spare.adopted[0] + 4
    loop.run_until(lambda: spare.incarnation in state.job.batches, most_s=200)
    assert spare.adopted == [fragment.version for fragment in state.fragments]
