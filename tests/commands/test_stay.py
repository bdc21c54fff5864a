"""`up --stay` serves a finished job to scripts that come later."""

import pytest
import torch
from torch.utils.data import DataLoader

import anabranch
from tests.support.training.sessions import equal, parameters, tiny
from tests.support.up import up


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


@pytest.mark.slow
def test_a_late_script_gets_the_best_model_and_the_result_is_printed_once(tmp_path):
    with up(tmp_path / "run", "--stay") as run:
        steps, best = train(run.url, 0)
        assert "held-out loss 1.5000" in run.child.stdout.readline()
        assert run.child.stdout.readline().startswith("export with:")
        late_steps, served = train(run.url, 1)
        assert (steps, late_steps, equal(best, served)) == (4, 0, True)
        assert (run.end(), run.child.stdout.read()) == (0, "")
