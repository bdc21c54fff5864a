"""Every export command that the host prints for a finished job works, whichever front end has trained it."""

import re
import shlex
from contextlib import ExitStack

import pytest
from safetensors.torch import load_file

from tests.frontends.comparison import runs
from tests.frontends.comparison.scripts.options import Options
from tests.frontends.comparison.scripts.recording import digest
from tests.frontends.comparison.scripts.with_loop import LoopOptions
from tests.host.scheduler.machines import command
from tests.support.up import up
from tests.support.wait import PATIENCE_S


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "options",
    [Options(trainer="transformers"), Options(trainer="lightning"), LoopOptions()],
    ids=lambda one: one.trainer,
)
def test_a_model_without_a_config_is_exported(options, tmp_path, monkeypatch):
    with up(tmp_path / "run", "--set", "workers.heartbeat_s=20") as run, ExitStack() as stack:
        stage = runs.Stage(options, tmp_path, run.url, "", None, stack)
        stage.start("one")
        [worker] = stage.records()
        assert worker.status == 0, worker.log
        assert run.child.wait(PATIENCE_S) == 0
        texts = run.child.stdout.read(), command("jobs", run.directory), command("status", run.directory)
    for number, text in enumerate(texts):
        [printed] = re.findall(r"anabranch (export .*)", text)
        (tmp_path / str(number)).mkdir()
        monkeypatch.chdir(tmp_path / str(number))
        command(*shlex.split(printed))
        assert "--best" in printed or digest(load_file("weights/model.safetensors")) == worker.result["weights"]
