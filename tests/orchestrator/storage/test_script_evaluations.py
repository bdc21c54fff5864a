"""A script's evaluations rank the run's checkpoints, however late their results come."""

import shutil

import pytest

from anabranch.queue.protocol import messages
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until

JOB = {
    "items": 64,
    "fingerprint": "a" * 16,
    "wanted": 1,
    "after": 0,
    "recipe": messages.JobRecipe(steps=1000, batch=4),
    "capacity": messages.Capacity(least=1, most=4, grain=1, items_per_s=1.0, alone_per_s=1.0),
}


class Script:
    """Speaks for a synthetic worker, which keeps the merges going."""

    def __init__(self, run, name):
        self.run, self.name, self.checkpoints = run, name, run.synchronizer.checkpoints

    async def join(self):
        self.run.add(self.name)
        await self.run.reach(max(self.run.versions(), default=0) + 1)
        await wait_until(lambda: any(m.name == self.name for m in self.run.state.members.values()), "it has joined")
        [self.member] = [member for member in self.run.state.members.values() if member.name == self.name]
        await self.run.post(self.name, messages.RangeRequest(incarnation=self.member.incarnation, **JOB))
        return self

    async def report(self, what, step, **result):
        report = messages.JobReport(incarnation=self.member.incarnation, what=what, step=step, **result)
        await self.run.post(self.name, report)

    async def evaluate(self, step):
        """Begin an evaluation of a new model, and return its checkpoint."""
        await self.run.reach(max(self.run.versions()) + 1)
        before = self.checkpoints.latest
        await self.report("evaluating", step)
        await wait_until(lambda: self.checkpoints.latest != before, "its checkpoint is written")
        return self.checkpoints.latest

    async def best(self, score):
        await wait_until(lambda: any(one.best and one.score == score for one in self.checkpoints.listed), "ranked")
        return next(one for one in self.checkpoints.listed if one.best)


@pytest.fixture
def spec(run_name):
    return make_spec(run_name, checkpoint={"keep": 1})


async def test_checkpoints_wait_for_their_scores_and_the_first_report_counts(run_url, spec, tmp_path):
    async with bench(run_url, spec, directory=tmp_path) as run:
        script = await Script(run, "a").join()
        written = [await script.evaluate(step) for step in range(1, 7)]
        for step, score in [(1, -60.0), (1, -99.0), *((step, -50.0) for step in range(2, 7))]:
            await script.report("evaluated", step, score=score)
        best = await script.best(-60.0)
        await wait_until(lambda: len(script.checkpoints.listed) == 2, "the others are pruned")
        assert (best.location, best.loss, run.state.heldout) == (written[0], None, [])
        notes = [event["reason"] for event in await run.logged_events("evaluated", 6)]
    assert len(notes) == 6
    assert notes[0].startswith("score -60.0000 (lower is better) at ")


@pytest.mark.parametrize("lost", ["nothing", "checkpoint", "written score", "checkpoint and score"])
async def test_an_evaluation_is_ranked_across_a_restart(run_url, spec, tmp_path, lost):
    async with bench(run_url, spec, directory=tmp_path) as run:
        script = await Script(run, "a").join()
        location = await script.evaluate(1)
        await run.reach(max(run.versions()) + 2)
        if "score" in lost:
            await script.report("evaluated", 1, loss=2.0, score=-0.5)
            await script.best(-0.5)
    if "checkpoint" in lost:
        shutil.rmtree(location)
    elif "score" in lost:
        (tmp_path / location / "evaluation.json").unlink()
    async with bench(run_url, spec, directory=tmp_path) as run:
        script = await Script(run, "b").join()
        await script.report("evaluated", 1, loss=2.0, score=-0.5)
        best = await script.best(-0.5)
    assert best.loss == 2.0
    assert best.location == location or "checkpoint" in lost
