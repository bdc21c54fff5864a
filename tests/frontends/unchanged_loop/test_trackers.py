"""One job is one run. The real libraries write to a folder of MLflow, and to a stand-in for W&B's server."""

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml

from tests.support.training import unchanged_loops
from tests.support.wandb_server import wandb_server

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.skipif(not (find_spec("wandb") and find_spec("mlflow")), reason="needs W&B and MLflow"),
]

SCRIPT = Path(unchanged_loops.__file__).with_name("tracked_loop.py")
NUMBERS = list(range(90))
FINISHED = 3  # in MLflow's files


class Trackers:
    def __init__(self, machines, wandb_runs, variables):
        self.machines = machines
        self.wandb_runs = wandb_runs
        self.variables = variables | {"NOTES": str(machines.folder), "MLFLOW_ALLOW_FILE_STORE": "true"}

    def start(self, name, loop, store="store", **quirks):
        variables = {"QUIRKS": json.dumps(quirks), "MLFLOW_TRACKING_URI": (self.machines.folder / store).as_uri()}
        self.machines.run(name, [str(SCRIPT), loop], "", self.variables | variables, self.machines.folder)

    def start_both(self, loop, second_store="store", **quirks_of_lead):
        self.start("a", loop, meets="ab", **quirks_of_lead)
        self.machines.until((self.machines.folder / "a.joined").exists, "a has joined")
        self.start("b", loop, second_store, meets="ab")

    def wandb_writer(self):
        """Check that there is one whole run, and return who has ended it."""
        [run] = self.wandb_runs.values()
        assert run.curve("number") == list(enumerate(NUMBERS)), self.machines.logs()
        assert json.loads(run.config).keys() >= {"rate", "epochs"}
        assert run.exit_code == 0
        return json.loads(run.summary)["writer"]

    def mlflow_writer(self, store="store"):
        files = (self.machines.folder / store).glob("*/*/meta.yaml")
        runs = {file.parent: yaml.safe_load(file.read_text()) for file in files}
        [run] = (folder for folder, about in runs.items() if about["lifecycle_stage"] == "active")
        assert [float(line.split()[1]) for line in (run / "metrics/number").read_text().splitlines()] == NUMBERS
        assert runs[run]["status"] == FINISHED
        writer = (run / "tags/writer").read_text()
        assert (run / "artifacts" / f"{writer}.pt").exists()
        return writer


@pytest.fixture
def trackers(machines):
    machines.options = ["--ignore=QUIRKS", "--ignore=MACHINE"]
    with wandb_server(machines.folder) as (runs, variables):
        yield Trackers(machines, runs, variables)


@pytest.mark.release
@pytest.mark.parametrize("loop", ["plain", "accelerate"])
def test_a_late_worker_continues_the_run_of_a_killed_one(machines, trackers, loop):
    trackers.start_both(loop, meets_at=35, at=45, does="SIGKILL")
    machines.ends("b")
    assert trackers.wandb_writer() == trackers.mlflow_writer() == "b"


@pytest.mark.release
def test_the_results_are_logged_if_the_lead_worker_fails_after_the_other_script_has_ended(machines, trackers):
    trackers.start_both("plain", fails_at_end=True)
    machines.ends("a", 1)
    machines.ends("b")
    assert trackers.wandb_writer() == trackers.mlflow_writer() == "b"


@pytest.mark.release
def test_a_worker_keeps_its_own_run_only_in_a_store_that_lacks_the_jobs(machines, trackers):
    trackers.start_both("accelerate", second_store="other")
    machines.all_succeed()
    assert trackers.wandb_writer() in ("a", "b")
    assert trackers.mlflow_writer() == "a"
    assert trackers.mlflow_writer("other") == "b"
    assert "in MLflow, this worker keeps a run of its own" in machines.log("b")


@pytest.mark.release
def test_a_worker_that_loses_and_regains_the_lead_logs_each_step_once(tmp_path):
    command = [sys.executable, SCRIPT.with_name("changing_lead.py")]
    with wandb_server(tmp_path) as (runs, variables):
        output = subprocess.check_output(command, env=os.environ | variables, cwd=tmp_path, text=True, timeout=200)
    [run] = runs.values()
    assert run.curve("number") == list(enumerate(range(24)))
    assert run.curve("gradients/weight")[-1][0] == 23
    assert run.exit_code == 0
    assert "cannot repeat a call" in output
