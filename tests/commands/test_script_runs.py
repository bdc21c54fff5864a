"""`up` around a script's job: the join command, the result, and serving scripts that come later."""

import pytest
import torch
from torch.utils.data import DataLoader
from typer.testing import CliRunner

import anabranch
from anabranch.cli import app
from tests.support.training.sessions import equal, parameters, tiny
from tests.support.up import up
from tests.support.wait import PATIENCE_S, wait_until_sync

pytestmark = pytest.mark.processes


def train(url, seed):
    """Return the number of steps, and the best model."""
    model, steps = tiny(seed=seed), 0
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with anabranch.join(url, model, optimizer) as session:
        job = anabranch.Job(session, DataLoader(torch.ones(16, 4), 4), epochs=1)
        for inputs in job:
            (model(inputs) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(len(inputs))
            if (steps := steps + 1) == 2:
                with job.evaluation(2) as report:
                    report(1.5)
        assert job.load_best()
    return steps, parameters(model)


def test_a_late_script_gets_the_best_model_and_the_result_is_printed_once(tmp_path):
    with up(tmp_path / "run", "--stay") as run:
        steps, best = train(run.url, 0)
        assert "held-out loss 1.5000" in run.child.stdout.readline()
        assert run.child.stdout.readline().startswith("export with:")
        late_steps, served = train(run.url, 1)
        assert (steps, late_steps, equal(best, served)) == (4, 0, True)
        assert (run.end(), run.child.stdout.read()) == (0, "")


def cli(*words):
    result = CliRunner().invoke(app, list(map(str, words)))
    assert result.exit_code == 0, result
    return result.stdout


def test_status_gives_the_result_after_up_has_exited(tmp_path):
    with up(tmp_path / "run") as run:
        train(run.url, 0)
        assert run.child.wait(PATIENCE_S) == 0
    finished, best, export, _ = cli("status", run.directory).splitlines()
    assert (finished, "held-out loss 1.5000" in best) == ("run 'run' has finished its job", True)
    assert export == f"export with: anabranch export {run.directory} weights --best"
    assert "to continue" not in run.log.read_text()
    cli("restore", run.directory, run.directory, "--force")
    assert "continues it" in str(CliRunner().invoke(app, ["status", str(run.directory)]).exception)


@pytest.mark.parametrize(
    ("options", "command"), [([], "launch -- python train.py"), (["--set=task.name=synthetic"], "worker")]
)
def test_the_join_command_launches_a_script_unless_a_task_was_chosen(tmp_path, options, command):
    for given in (options, [], []):
        with up(tmp_path / "run", *given) as run:
            wait_until_sync(lambda: "members" in run.status(), "the run has begun")
            invited = [cli("invite", where, "--name=ada") for where in (run.directory, run.url)]
            for line in (run.join, cli("url", run.directory), *invited):
                assert line.strip().endswith(f"' anabranch {command}")
            assert run.end() == 0
        if not given:  # as in the directory of an earlier release
            (run.directory / "options/trains").unlink()
