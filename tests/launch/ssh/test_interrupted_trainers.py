"""Whatever interrupts a trainer's job, its files, its tracker and the Hub see one script."""

from __future__ import annotations

import csv
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from anabranch.launch.ssh.launch_folder import LaunchFolder
from tests.support.network.lost_machines import WAYS, await_copy, lose
from tests.support.training import hub_stand_in

pytestmark = [pytest.mark.release, pytest.mark.long, pytest.mark.timeout(900)]

SCRIPTS = Path(hub_stand_in.__file__).parent
STEPS = 240
# A machine that is added at step 50 must save the best checkpoint too. The job crawls while its script starts, at
# 3.2 s for a step, and so needs longer to come here than the test waits for that script.
BEST_STEP = 140
# A step moves the weights by 0.01, so two checkpoints are 0.2 apart.
UNMERGED = 0.09  # An evaluation may lack another worker's steps of one sync interval.
LAG = 0.25 + UNMERGED  # Steps also count for less while a worker warms up, or its pace changes thirtyfold.


def prepare(project, outside):
    from mlflow import MlflowClient

    project.mkdir(exist_ok=True)
    shutil.copy(SCRIPTS / "habitual_trainer.py", project / "train.py")
    shutil.copy(SCRIPTS / "hub_stand_in.py", project)
    outside.mkdir()
    (outside / "limit").write_text("")
    MlflowClient((outside / "mlruns").as_uri()).search_experiments()
    for path in [outside, *outside.rglob("*")]:
        path.chmod(0o777)


def logged(project, metric):
    state = project / "out/trainer_state.json"
    if state.exists():
        rows = json.loads(state.read_text())["log_history"]
    else:
        rows = csv.DictReader((project / "out/logs/version_0/metrics.csv").read_text().splitlines())
    return sorted((int(row["step"]), float(row[metric])) for row in rows if row.get(metric))


def delivered(project):
    """Describe the output folder without the values that depend on how the batches were divided."""
    out = project / "out"
    names = sorted(str(path.relative_to(out)) for path in out.rglob("*") if path.is_file() and path.name[0] != "_")
    steps = {path.name: torch.load(path)["global_step"] for path in out.glob("*.ckpt")}
    states = {path.parent.name: json.loads(path.read_text()) for path in out.rglob("trainer_state.json")}
    steps |= {name: (state["global_step"], state["best_model_checkpoint"]) for name, state in states.items()}
    return names, steps, {name: [step for step, _ in logged(project, name)] for name in ("loss", "eval_loss")}


def tracked(outside):
    """Return the status and the losses by step of each run."""
    from mlflow import MlflowClient

    client = MlflowClient((outside / "mlruns").as_uri())
    return [
        (run.info.status, [(one.step, one.value) for one in client.get_metric_history(run.info.run_id, "loss")])
        for run in client.search_runs(["0"])
    ]


class InterruptedJob:
    """A launch on gpu1, which also has the host."""

    def __init__(self, laptop, kind):
        self.laptop = laptop
        self._kind = kind
        self._machines = "gpu1"
        self.launch = None
        self.earlier_output = ""

    def start(self):
        # All machines share that folder, and a running script writes to it while a new machine's view is compared.
        options = ["--host-on", "gpu1", "--wait-s", "3", "--ignore", str(self.laptop.pace)]
        self.launch = self.laptop.launch(self._machines, *options, arguments=[self._kind])

    def steps_on(self, machine):
        """Return the process and the step of each micro-batch."""
        file = self.laptop.pace / f"steps.{machine}"
        lines = file.read_text().splitlines() if file.exists() else []
        return [tuple(map(int, line.split())) for line in lines]

    def train_until(self, step):
        (self.laptop.pace / "limit").write_text(str(step))
        reached = lambda: max(at for name in WAYS for _, at in [(0, 0), *self.steps_on(name)])  # noqa: E731
        self.launch.until(lambda: reached() >= step, f"the job reaches step {step}")

    @contextmanager
    def _awaiting_new_scripts(self, *machines):
        earlier = {process for machine in machines for process, _ in self.steps_on(machine)}
        yield

        def has_new_script(machine):
            return any(process not in earlier for process, _ in self.steps_on(machine))

        self.launch.until(lambda: all(map(has_new_script, machines)), f"new scripts train on {machines}")

    def press_ctrl_c(self):
        # Before the launcher has seen any progress, the same command starts a new job with its own run in MLflow.
        folder = LaunchFolder(self.laptop.project / ".anabranch/1")
        self.launch.until(lambda: folder.record().can_continue, "the job can be continued")
        self.launch.process.send_signal(signal.SIGINT)
        self.earlier_output += self.launch.ends(130)
        with self._awaiting_new_scripts(*self._machines.split(",")):
            self.start()

    def kill_the_script(self):
        with self._awaiting_new_scripts("gpu1"):
            self.laptop.scripts("gpu1")[0].kill()

    def add_a_machine(self):
        self._machines = "gpu1,gpu2"
        with self._awaiting_new_scripts("gpu2"):
            self.laptop.anabranch("attach", "--add", "gpu2", "--trust").ends()


@pytest.fixture
def job(laptop, request, monkeypatch):
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    for name in WAYS:
        (laptop.machines.home(name) / ".profile").write_text("export NUMBA_DISABLE_JIT=1\n")
    laptop.pace = laptop.pace.with_suffix(".outside")
    laptop.variables["PACE_FILE"] = str(laptop.pace)
    prepare(laptop.project, laptop.pace)
    yield InterruptedJob(laptop, request.param)
    for way in WAYS.values():
        laptop.machines.net.set_link(*way, "up")


def assert_as_alone(job, tmp_path, *, has_gone_back=False):
    laptop = job.laptop
    (laptop.pace / "limit").write_text(str(STEPS))
    alone, its_outside = tmp_path / "alone", tmp_path / "outside"
    prepare(alone, its_outside)
    variables = os.environ | {"PACE_FILE": str(its_outside)}
    subprocess.run([sys.executable, "train.py", job._kind], cwd=alone, env=variables, check=True, capture_output=True)
    said = job.launch.ends()
    assert delivered(laptop.project) == delivered(alone), said
    biases = [bias for _, bias in logged(laptop.project, "eval_loss")]
    assert biases == pytest.approx([bias for _, bias in logged(alone, "eval_loss")], abs=LAG)
    best = float((laptop.project / "bias.txt").read_text())
    assert best == pytest.approx(biases[BEST_STEP // 20 - 1], abs=UNMERGED), "the script ends with its best weights"

    assert len(tracked(laptop.pace)) == 1, job.earlier_output + said
    [(status, losses)] = tracked(laptop.pace)
    [(status_alone, losses_alone)] = tracked(its_outside)
    assert status == status_alone
    assert [step for step, _ in sorted(losses)] == [step for step, _ in sorted(losses_alone)]
    assert dict(losses) == pytest.approx(dict(losses_alone), abs=LAG), "no loss is that of another time"

    commits = hub_stand_in.commits(laptop.pace / "hub")
    messages = [message for message, _ in commits]
    messages_alone = [message for message, _ in hub_stand_in.commits(its_outside / "hub")]
    if has_gone_back:  # The steps that are trained again are pushed again.
        messages = list(dict.fromkeys(messages))
    assert messages == [message for message in messages_alone if message in messages], "each comes once, in order"
    assert len(messages) >= len(messages_alone) - 2, "only a push at the moment of a failure may be missing"
    assert messages[-1] == "the end"
    for name, content in commits[-1][1].items():
        assert content == (laptop.project / "out" / name).read_bytes()


@pytest.mark.parametrize("job", ["trainer", "lightning"], indirect=True)
@pytest.mark.parametrize("seed", [0, 1])
def test_the_outputs_are_those_of_a_run_alone(job, seed, tmp_path):
    chance = random.Random(f"{job._kind} {seed}")
    events = chance.sample([job.press_ctrl_c, job.kill_the_script, job.add_a_machine], 3)
    job.start()
    for event, step in zip(
        events, (chance.randint(3, 15), chance.randint(22, 35), chance.randint(42, 50)), strict=True
    ):
        job.train_until(step)
        event()
    job.train_until(chance.randint(BEST_STEP + 25, STEPS - 60))
    survivor, reached = job.steps_on("gpu2")[-1]
    lose(job.laptop.machines, "gpu1")
    job.launch.says("the job continues at step")
    assert int(re.search(r"the job continues at step (\d+)", job.launch.said)[1]) >= reached - 0.02 * STEPS
    assert_as_alone(job, tmp_path)
    assert job.steps_on("gpu2")[-1][0] == survivor, "the script has kept running"


@pytest.mark.parametrize("job", ["trainer"], indirect=True)
def test_in_lockstep_even_the_evaluations_are_those_of_a_run_alone(job, tmp_path):
    job.laptop.variables["ANABRANCH_JOB__METHOD"] = "lockstep"
    job.start()
    for event, step in [(job.press_ctrl_c, 27), (job.add_a_machine, 45), (job.kill_the_script, 90)]:
        job.train_until(step)
        event()
    assert_as_alone(job, tmp_path)
    for name in ("loss", "eval_loss"):
        assert dict(logged(job.laptop.project, name)) == pytest.approx(
            dict(logged(tmp_path / "alone", name)), abs=1e-4
        )


@pytest.mark.parametrize("job", ["trainer"], indirect=True)
def test_the_steps_that_ctrl_c_discards_are_trained_again(job):
    job.start()
    job.train_until(7)
    job.press_ctrl_c()
    (job.laptop.pace / "limit").write_text(str(STEPS))
    job.launch.ends()
    assert logged(job.laptop.project, "eval_loss")[-1] == (STEPS, pytest.approx(0.01 * STEPS, abs=0.02))


@pytest.mark.parametrize(("job", "is_planned"), [("trainer", True), ("lightning", False)], indirect=["job"])
def test_a_machine_that_came_after_the_best_checkpoint_gets_it_from_the_hosts_copy(job, is_planned, tmp_path):
    job.start()
    job.train_until(BEST_STEP + 22)
    await_copy(job.laptop, job.launch)
    job.add_a_machine()
    survivor, _ = job.steps_on("gpu2")[-1]
    if is_planned:
        job.laptop.anabranch("attach", "--remove", "gpu1").ends()
    else:
        lose(job.laptop.machines, "gpu1")
    job.launch.says("the job continues from the copied checkpoint")
    assert_as_alone(job, tmp_path, has_gone_back=not is_planned)
    assert job.steps_on("gpu2")[-1][0] == survivor or not is_planned
