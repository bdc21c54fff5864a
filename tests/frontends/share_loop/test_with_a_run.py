"""Loops that need a real run, and no host."""

import asyncio
import sys

import pytest

from anabranch.hook.options import LaunchOptions
from tests.support import zygote
from tests.support.harness import bench, shipped_spec

SCRIPT = """
import copy, torch, anabranch

class Redrawn:
    "It has examples only once an epoch has drawn them, as the negatives of a recommender."
    def __len__(self):
        return 8
    def __getitem__(self, place):
        return self.rows[place]

torch.manual_seed(0)
model, examples, best = torch.nn.Linear(4, 1), Redrawn(), 9
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = anabranch.share(model, optimizer, torch.utils.data.DataLoader(examples, 2, shuffle=True), epochs=3)
for epoch in job.epochs():
    examples.rows = torch.randn(8, 4)
    for inputs in job.batches():
        (model(inputs) - 1).square().mean().backward()
        optimizer.step(), optimizer.zero_grad()
    if (score := [2, 1, 3][epoch]) < best:
        best, kept = score, copy.deepcopy(model.state_dict())
print(best, kept["bias"].item(), model.bias.item())
"""


@pytest.mark.timeout(300)
async def test_a_loop_that_fills_its_dataset_trains_and_its_records_outlast_the_run(tmp_path, run_url, run_name):
    (tmp_path / "train.py").write_text(SCRIPT)

    def launch(name):
        environment = LaunchOptions(str(tmp_path / name)).environment(run_url) | {"PYTHONPATH": str(zygote.ROOT)}
        ended = zygote.run([sys.executable, "train.py"], timeout=200, env=environment, cwd=tmp_path, text=True)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    async with bench(run_url, shipped_spec(run_name, workers={"heartbeat_s": 20})) as run:
        first = await asyncio.to_thread(launch, "first")
        await run.synchronizer.stopped.wait()
    assert first.startswith("1 ")
    assert await asyncio.to_thread(launch, "late") == first
