"""A loop under torchrun, whose ranks hold different state."""

import sys

import pytest
import torch

from anabranch.hook.options import LaunchOptions
from tests.support import zygote
from tests.support.training.examples import TORCHRUN
from tests.support.up import up

SCRIPT = """
import copy, torch, anabranch
from torch import distributed

distributed.init_process_group("gloo")
torch.manual_seed(0)
rank, net = distributed.get_rank(), torch.nn.Linear(4, 1)
average = torch.optim.swa_utils.AveragedModel(net) if rank == 0 else None
model, optimizer = torch.nn.parallel.DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 0.1)
rows = torch.randn(32, 4)
loader = torch.utils.data.DataLoader(rows, 2, sampler=torch.utils.data.DistributedSampler(rows))
job, best = anabranch.share(model, optimizer, loader, epochs=3, ema=average), 9
for epoch in job.epochs():
    for inputs in job.batches():
        (model(inputs) - 1).square().mean().backward()
        optimizer.step(), optimizer.zero_grad()
        if average is not None:
            average.update_parameters(net)
    if (score := job.agree([2, 1, 3][epoch] if rank == 0 else None)) < best:
        best, kept = score, copy.deepcopy(net.state_dict())
torch.save([best, kept, average and average.state_dict()], f"{rank}.pt")
distributed.destroy_process_group()
"""


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("warm")
def test_an_average_on_rank_0_and_the_best_weights_of_all_ranks_reach_a_later_worker(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    results = []
    with up(tmp_path / "run", "--stay", "--set", "workers.heartbeat_s=20") as run:
        for name in ("first", "later"):
            environment = LaunchOptions(str(tmp_path / name)).environment(run.url)
            environment |= {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(zygote.ROOT)}
            words = [sys.executable, *TORCHRUN, "train.py"]
            ended = zygote.run(words, timeout=250, env=environment, cwd=tmp_path, text=True)
            assert ended.returncode == 0, ended.stdout + ended.stderr
            results.append([torch.load(tmp_path / f"{rank}.pt") for rank in (0, 1)])
    assert "trained nothing" in ended.stderr
    torch.testing.assert_close(*results, rtol=0, atol=0)
    assert results[1][0][2]["n_averaged"] > 16
