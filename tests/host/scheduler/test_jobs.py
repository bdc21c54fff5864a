"""One `up` serves one job after another to real scripts."""

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
import redis

from anabranch.launch.local.presence import CpuActivity
from anabranch.queue.client.url import RunUrl
from anabranch.report import collect
from tests.host.scheduler.machines import LIMIT_S, SETTINGS, Machine, command, exported, from_page, jobs_in, states
from tests.support.up import up
from tests.support.wait import wait_until_sync
from tests.support.zygote import Forked

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600), pytest.mark.long]


@pytest.fixture
def launch(tmp_path):
    with ExitStack() as stack:
        yield lambda url, name, *stages, **options: Machine(tmp_path, url, name, stages or [{}], stack, **options)


def until(condition, what):
    wait_until_sync(condition, what, LIMIT_S)


def test_another_rate_is_the_next_job_and_the_same_script_gets_its_result(launch, tmp_path):
    with up(tmp_path / "run", *SETTINGS, "--stay") as run:
        [first] = launch(run.url, "first").results()
        edited = launch(run.url, "edited", {"rate": 0.02})
        [second] = edited.results()
        same = launch(run.url, "same")
        [served] = same.results()
        [again] = launch(run.url, "again", again=True).results()
        listed = from_page(run, "jobs")["jobs"]
        with redis.Redis.from_url(RunUrl.parse(run.url).server) as server:
            until(lambda: not server.keys("*.job1/*"), "the earlier job has left the server again")
        assert run.end() == 0
    assert "starting job 2: learning rate is 0.02 here and 0.01 in job 1" in edited.log
    assert "job 1 has trained this already, so nothing is trained" in same.log
    assert (served["weights"], served["numbers"]) == (first["weights"], [])
    assert [sorted(one["numbers"]) for one in (first, second, again)] == [list(range(64))] * 3
    weights = [one["weights"] for one in (first, second, again)]
    assert weights == [exported(run.directory, number) for number in (1, 2, 3)]
    assert len(set(weights)) == 3
    for jobs in (listed, jobs_in(run.directory)):
        assert [(job["state"], job["settings"]["learning rate"], job["workers"]) for job in jobs] == [
            ("finished", "0.01", ["first"]),
            ("finished", "0.02", ["edited"]),
            ("finished", "0.01", ["again"]),
        ]
    assert f"anabranch export {run.directory}/jobs/1 weights" in command("jobs", run.directory)


def test_a_report_has_the_last_evaluation_and_the_list_knows_of_a_crash(launch, tmp_path):
    def assert_reported(folder):
        [report] = collect(str(folder))
        assert report["shown"]["heldout"][-1][1] == pytest.approx(result["heldout"][-1])
        assert report["shown"]["trained"] == report["shown"]["tokens"]
        assert report["job"]["number"] == 1
        return report["training_s"]

    with up(tmp_path / "run", *SETTINGS, "--stay") as run:
        [result] = launch(run.url, "first", {"evaluates": True, "epochs": 2}).results()
        assert run.end() == 0
    training_s = assert_reported(run.directory)
    with up(tmp_path / "run", "--stay") as run:
        assert launch(run.url, "killed", {"rate": 0.02, "signal": "SIGKILL"}).wait() == -signal.SIGKILL
        until(lambda: "job 2: interrupted" in command("jobs", run.directory), "the list shows the crash")
        assert "its last worker was killed" in from_page(run, "jobs")["jobs"][1]["interruption"]
        assert run.end() == 0
    # The first host may have ended before the status in which the job is over.
    assert assert_reported(run.directory / "jobs/1") == pytest.approx(training_s, abs=4), "no wait is counted"


@pytest.mark.release
def test_a_plain_up_serves_every_fold_and_waits_for_a_machine_that_is_still_loading(launch, tmp_path):
    folds = [{"fold": fold} for fold in range(3)]
    with up(tmp_path / "run", *SETTINGS) as run:
        late = launch(run.url, "late", {**folds[0], "before": "loaded"}, *folds[1:])
        until(lambda: states(run) == {"late": "loading"}, "the page shows the machine")
        a, b = (machine.results() for machine in [launch(run.url, name, *folds) for name in "ab"])
        until(lambda: "may train again" in run.log.read_text(), "the host says why it stays")
        (tmp_path / "loaded").touch()
        served = late.results()
        assert run.child.wait(LIMIT_S) == 0
    for fold in range(3):
        # The first step is dealt again if the second worker joins within it.
        assert {*a[fold]["numbers"], *b[fold]["numbers"]} == {n for n in range(64) if n % 3 != fold}
        assert {one[fold]["weights"] for one in (a, b, served)} == {exported(run.directory, fold + 1)}
        assert len({one[fold]["drawn"] for one in (a, b, served)}) == 1, "a later split is the same everywhere"
    assert [one["numbers"] for one in served] == [[], [], []]


def test_a_host_that_was_killed_at_the_end_of_its_job_serves_it_after_a_restart(launch, tmp_path):
    with up(tmp_path / "run", *SETTINGS) as run:
        first = launch(run.url, "first", {"evaluates": True, "after": "never"})
        until((tmp_path / "first has evaluated").exists, "the job is trained, and its worker has not left")
    first.process.kill()
    first.wait()
    with up(tmp_path / "run") as run:
        until(lambda: "serving its model" in run.log.read_text() or run.child.poll() is not None, "it has decided")
        assert run.child.poll() is None
        [served] = launch(run.url, "late", {"evaluates": True}).results()
        until(lambda: "unless another script is launched" in run.log.read_text(), "it is about to exit")
        assert run.end() == 0
    assert (served["weights"], served["numbers"]) == (exported(run.directory, 1), [])


@pytest.mark.release
def test_a_plain_up_waits_for_the_next_command_of_a_shell_loop(launch, tmp_path):
    with up(tmp_path / "run", *SETTINGS) as run:
        launch(run.url, "first").results()
        until(lambda: "unless another script is launched" in run.log.read_text(), "no program is left")
        [second] = launch(run.url, "second", {"rate": 0.02}).results()
        assert run.end() == 0
    assert second["weights"] == exported(run.directory, 2)


@pytest.mark.release
@pytest.mark.parametrize("why", ["has had 1 s (--linger-s)", "has done nothing"])
def test_a_hung_program_does_not_keep_a_plain_up_for_ever(launch, tmp_path, monkeypatch, why):
    monkeypatch.setattr(CpuActivity, "is_idle", lambda *_: "nothing" in why)
    with up(tmp_path / "run", *SETTINGS, *["--linger-s", "1"] * ("linger" in why)) as run:
        hung = launch(run.url, "hung", {}, {"before": "never"})
        assert run.child.wait(LIMIT_S) == 0
        assert hung.process.poll() is None
        assert why in run.log.read_text()


@pytest.mark.release
def test_an_invited_worker_that_restarts_in_stage_two_gets_the_best_model_of_stage_one(launch, tmp_path):
    first, second = {"epochs": 3, "best": True}, {"epochs": 2, "rate": 0.003, "evaluates": True}
    with up(tmp_path / "run", *SETTINGS, "--stay", "--tls") as run:
        url = command("invite", run.directory, "--name", "site").split("'")[1]
        killed = launch(url, "killed", first, {**second, "signal": "SIGKILL"})
        assert killed.wait() == -signal.SIGKILL
        assert run.end() == 0
    with up(tmp_path / "run", "--stay") as run:
        one, two = launch(url, "restarted", first, second).results()
        assert run.end() == 0
    assert one["numbers"] == []
    assert one["weights"] == killed.so_far()[0]["weights"] == exported(run.directory, 1, best=True)
    assert len({one["weights"], exported(run.directory, 1), two["weights"]}) == 3
    assert two["weights"] == exported(run.directory, 2)
    assert [job["state"] for job in jobs_in(run.directory)] == ["finished"] * 2
    assert [job["export"].endswith("--best") for job in jobs_in(run.directory)] == [True, False]


@pytest.mark.release
def test_another_experiment_waits_for_its_turn(launch, tmp_path):
    with up(tmp_path / "run", *SETTINGS, "--stay") as run:
        first = launch(run.url, "first", {"during": "go"})
        first.await_training()
        queued = launch(run.url, "queued", {"rate": 0.5})
        until(lambda: states(run) == {"first": "training", "queued": "waiting"}, "the second one waits")
        until(lambda: "learning rate is 0.5 here and 0.01 in job 1" in queued.log, "it says why")
        (tmp_path / "go").touch()
        results = [*first.results(), *queued.results()]
        assert run.end() == 0
    assert [sorted(result["numbers"]) for result in results] == [list(range(64))] * 2
    assert [result["weights"] for result in results] == [exported(run.directory, number) for number in (1, 2)]


def test_an_interrupted_job_gives_way_and_its_script_continues_it(launch, tmp_path):
    with up(tmp_path / "run", *SETTINGS, "--stay") as run:
        assert launch(run.url, "interrupted", {"signal": "SIGTERM"}).wait() == -signal.SIGTERM
        [other] = launch(run.url, "other", {"rate": 0.02}).results()
        assert run.end() == 0
    with up(tmp_path / "run", "--stay") as run:
        restarted = launch(run.url, "restarted")
        [rest] = restarted.results()
        [chosen] = launch(run.url, "chosen", {"rate": 0.5}, job=1).results()
        assert run.end() == 0
    assert "starting job 3: it continues the interrupted job 1" in restarted.log
    assert (len(other["numbers"]), rest["numbers"]) == (64, other["numbers"][16:]), "its first two steps were kept"
    assert rest["weights"] == chosen["weights"] == exported(run.directory, 3) != exported(run.directory, 1)
    listed = [(job["state"], job["interrupted"], job["continues"]) for job in jobs_in(run.directory)]
    assert listed == [("stopped", True, 0), ("finished", False, 0), ("finished", False, 1)]


@pytest.mark.release
def test_a_stopped_job_is_kept_and_makes_room_for_the_next(launch, tmp_path):
    with up(tmp_path / "run", *SETTINGS, "--stay", "--checkpoints", str(tmp_path / "disk")) as run:
        assert launch(run.url, "killed", {"signal": "SIGKILL"}).wait() == -signal.SIGKILL
        command("drop", run.directory, "killed")
        command("stop", run.directory)
        [result] = launch(run.url, "next", {"rate": 0.02}).results()
        banned = launch(run.url, "killed", {"rate": 0.03})
        assert (banned.wait(), "an operator dropped killed" in banned.log) == (1, True), "a ban outlasts its job"
        assert run.end() == 0
    assert [job["state"] for job in jobs_in(run.directory)] == ["stopped", "finished"]
    assert exported(run.directory, 1) != exported(run.directory, 2) == result["weights"]
    assert list((tmp_path / "disk/jobs/1").glob("*/manifest.json"))


def test_a_worker_that_was_out_of_reach_never_trains_in_the_next_job(launch, tmp_path):
    with up(tmp_path / "run", *SETTINGS, "--stay") as run:
        frozen = launch(run.url, "frozen", {"signal": "SIGSTOP"})
        until(lambda: frozen.process.was_stopped, "the worker is frozen")
        launch(run.url, "other").results()
        following = launch(run.url, "following", {"rate": 0.02, "during": "go"})
        following.await_training()
        frozen.process.send_signal(signal.SIGCONT)
        assert frozen.wait() == 1
        (tmp_path / "go").touch()
        [result] = following.results()
        assert run.end() == 0
    assert "job 1 ended while 'frozen' was out of reach" in frozen.log
    assert sorted(result["numbers"]) == list(range(64))
    assert jobs_in(run.directory)[1]["workers"] == ["following"]


@pytest.mark.release
def test_a_stray_worker_does_not_spoil_the_folder_for_a_script(launch, tmp_path):
    with up(tmp_path / "run", *SETTINGS) as run:
        words = [sys.executable, "-m", "anabranch", "worker", run.url, "--batch", "2"]
        with Forked(words, stderr=subprocess.DEVNULL) as stray:
            try:
                until(lambda: run.status().get("tokens"), "the example task trains")
                [result] = launch(run.url, "script").results()
                assert stray.wait(LIMIT_S) == 0
            finally:
                stray.kill()
        assert run.child.wait(LIMIT_S) == 0
    assert result["weights"] == exported(run.directory, 2)
    assert jobs_in(run.directory)[0]["settings"] == {"task": "gpt"}
