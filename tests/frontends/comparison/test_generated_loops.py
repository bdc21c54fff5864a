"""Generated loops on real workers, against the script before its conversion. `LOOP_ROUNDS=5` draws more."""

import json
import os
import shlex
import signal

import pytest
from safetensors.torch import load_file

from tests.frontends.comparison import runs
from tests.frontends.comparison.scripts.with_generated import GeneratedOptions
from tests.host.scheduler.machines import command
from tests.support.training.generated_loops import BEST, SCORES, STEPS, foreign_steps, of
from tests.support.wait import wait_until_sync

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.parametrize("round_", range(int(os.environ.get("LOOP_ROUNDS", "1")))),
]


def assert_like_alone(loop, workers, finishers):
    alone = loop.run([], converted=False)
    for worker in workers:
        assert foreign_steps(worker.events, alone) == [], loop
    for worker in finishers:
        saved = of("saved", worker.events)
        assert saved == of("saved", finishers[0].events), loop
        assert saved["best"] in [of("weights", one.events).get(BEST) for one in workers], loop
        assert saved.get("scores") == of("saved", alone).get("scores")
        assert of("end", worker.events)["step"] == STEPS


@pytest.mark.processes
@pytest.mark.parametrize("method", ["local", "lockstep"])
def test_a_late_joiner_saves_the_same_as_a_worker_that_has_seen_another_die(tmp_path, round_, method):
    options = GeneratedOptions(draw=2 * round_, including=("average made with deepcopy", "best weights"))
    cues = {
        "steady": [[0, "wait", "killed trains"], [12, "wait", "killed leaves"], [26, "wait", "late trains"]],
        "killed": [[0, "wait", "steady trains"], [10, "signal", "SIGKILL"]],
        "late": [[26, "start"]],
    }
    if method == "lockstep":  # A replica that waited for another's progress would prevent it.
        cues |= {"steady": [[1, "start"]], "killed": [[20, "signal", "SIGKILL"]]}
    with runs.Script(options, tmp_path).stage(
        "fleet", "--stay", "--set", f"job.method={method}", launched=True
    ) as stage:
        for name in cues:
            stage.start(name, cues=cues[name], example_s=0.1)
        steady, _, late = workers = stage.records()
    assert [one.status for one in workers] == [0, -signal.SIGKILL, 0], "\n".join(one.log for one in workers)
    assert_like_alone(options.loop, workers, [steady, late])


@pytest.mark.processes
def test_a_replacement_finishes_a_job_that_the_host_lists_and_exports(tmp_path, monkeypatch, round_):
    monkeypatch.setattr(runs, "SETTINGS", [*runs.SETTINGS, "--stay", "--set", "workers.heartbeat_s=20"])
    options = GeneratedOptions(draw=2 * round_ + 1, including=("average in a dictionary", "best model in an object"))
    directory = tmp_path / "two" / "run"

    def listed():
        [job] = json.loads(command("jobs", directory, "--json"))
        return (
            job["state"] == "finished" and job["export"] and (job["metric"] or {}).get("value") == SCORES[-1] and job
        )

    with runs.Script(options, tmp_path).stage("two", launched=True) as stage:
        for name, cues in (("first", [[28, "signal", "SIGTERM"]]), ("second", []), ("afterwards", [])):
            stage.start(name, cues=cues, example_s=0.08)  # The host samples the loss only once a second.
            stage.records(name)
        workers = stage.records()
        assert [one.status for one in workers] == [-signal.SIGTERM, 0, 0], "\n".join(one.log for one in workers)
        wait_until_sync(listed, "the host lists the job with its last evaluation")
        job = listed()
    assert_like_alone(options.loop, workers, workers[1:])
    assert job["curve"]
    monkeypatch.chdir(tmp_path)
    command(*shlex.split(job["export"])[1:])
    exported = [x for one in load_file("weights/model.safetensors").values() for x in one.flatten().tolist()]
    assert sorted(exported) == sorted(of("saved", workers[1].events)["model"])
