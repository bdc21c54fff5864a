"""One command makes the same random draws on every machine, and whatever is independent alone stays so."""

import json
import random
import subprocess
import sys

import numpy as np
import pytest
import torch

from anabranch.commands.launcher.draws import draw_for, scheduler_group
from anabranch.queue.protocol.host import Notice
from anabranch.workers.data_order import reseed_unseeded, restored_globals
from anabranch.workers.launch.options import LaunchOptions
from anabranch.workers.launch.startup import sitecustomize
from tests.support.up import up


@pytest.fixture
def draw(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("import os\nprint(os.environ['REPEAT'], os.environ['SLURM_ARRAY_TASK_ID'])")

    def draw(words="", *, again=False, job=0, ignore=(), environment=(), **notice):
        with monkeypatch.context() as patch:
            for name, value in dict(environment).items():
                patch.setenv(name, value)
            notice = Notice(first_job=1, **{"salt": "a host"} | notice)
            return draw_for(
                ["python", "train.py", *words.split()], notice, again=again, job=job, ignore=ignore, name="gpu1"
            )

    return draw


def test_what_may_differ_between_machines_leaves_the_draw_as_it_is(draw):
    words = "--data /mnt/rows --num_workers 8 --db-password x --tag b --who gpu1"
    assert draw(words, ignore=["tag"], environment={"SLURM_ARRAY_TASK_ID": "2"}) == draw()


def test_repetitions_and_other_hosts_get_other_draws(draw):
    draws = draw(), draw("--repeat 1"), draw("--repeat 2"), draw(environment={"REPEAT": "1"}), draw(salt="another")
    assert len(set(draws)) == len(draws)


def test_again_makes_another_draw_which_later_machines_follow(draw):
    first, other = draw(), draw("--other")
    assert draw(again=True) == first, "nothing was trained yet"
    second = draw(again=True, draws={1: first})
    draws = {1: first, 2: other, 3: second}
    assert draw(draws=draws) == draw(again=True, draws=draws, running_draw=second) == second != first
    assert draw(again=True, draws=draws) not in draws.values()
    assert (draw("--other", draws=draws), draw("--edited", job=1, draws=draws)) == (other, first)


def test_an_array_or_one_srun_is_a_group_and_a_batch_script_is_none():
    step = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_TASKS": "2"}
    tasks = [scheduler_group({"SLURM_ARRAY_JOB_ID": "7", "SLURM_JOB_ID": job}) for job in "89"]
    assert tasks[0] == tasks[1] != ""
    assert "" != scheduler_group(step | {"SLURM_STEP_ID": "0"}) != scheduler_group(step | {"SLURM_STEP_ID": "1"})
    assert scheduler_group({"SLURM_JOB_ID": "7"}) == ""


def test_an_independent_loop_gets_its_own_batches_unless_it_has_seeded_them():
    def drawn(data_seed, script_seed=None):
        with restored_globals(), pytest.MonkeyPatch.context() as patch:
            patch.setattr(sitecustomize, "_seeds", ["one launch"])
            np.random.set_bit_generator(np.random.MT19937())
            for module in (random, np.random, torch):
                sitecustomize._seed(module)
            if script_seed is not None:
                random.seed(script_seed), np.random.seed(script_seed), torch.manual_seed(script_seed)
            reseed_unseeded(data_seed)
            return random.random(), np.random.random(), torch.rand(()).item()

    assert (drawn(1), drawn(1, 7)) == (drawn(1), drawn(2, 7))
    assert set(drawn(1)).isdisjoint(drawn(2))


DRAWS = """
import json, pickle, random, sys
class Reader:
    opener = open
assert pickle.loads(pickle.dumps(open)) is open and Reader().opener(__file__).read()
print(json.dumps([hash("a label"), random.random()]))
"""


@pytest.mark.processes
def test_processes_that_are_independent_alone_stay_so(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)

    def started(machine, script="train.py", **more):
        (tmp_path / script).write_text(DRAWS)
        environment = LaunchOptions(str(tmp_path / machine), draw=5).environment("") | more
        return json.loads(subprocess.check_output([sys.executable, tmp_path / script], env=environment))

    first = started("a")
    assert started("b") == started("c", LOCAL_RANK="0", RANK="0") == first
    others = [started("a"), started("d", "prepare.py"), started("e", LOCAL_RANK="1", RANK="1")]
    assert len({number for _, number in [first, *others]}) == 4
    monkeypatch.setenv("PYTHONHASHSEED", "3")
    assert started("f")[0] != first[0]


UNSEEDED = """
import random, numpy, torch, anabranch
labels = list({"spam", "ham", "news", "ads"})
rows = torch.randn(16, 2)[numpy.random.permutation(16)] + random.random()
model = torch.nn.ModuleDict({label: torch.nn.Linear(2, 1) for label in labels})
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = anabranch.share(model, optimizer, torch.utils.data.DataLoader(rows, 4), epochs=1)
for _ in job.epochs():
    for batch in job.batches():
        sum(head(batch).square().mean() for head in model.values()).backward()
        optimizer.step(), optimizer.zero_grad()
print(labels, rows.sum().item(), model["spam"].weight.tolist())
"""


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("warm")
def test_an_unseeded_script_is_one_job_until_it_is_launched_again(tmp_path):
    (tmp_path / "train.py").write_text(UNSEEDED)

    def launch(*options):
        command = [sys.executable, "-m", "anabranch", "launch", *options, run.url, sys.executable, "train.py"]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout, "trained nothing" in ended.stderr

    with up(tmp_path / "run", "--stay", "--set", "workers.heartbeat_s=20") as run:
        first, second, again = launch(), launch(), launch("--again")
    assert second == (first[0], True)
    assert (again[0] != first[0], again[1]) == (True, False)
