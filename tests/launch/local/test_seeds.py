"""One command makes the same random draws on every machine, and whatever is independent alone stays so."""

import json
import shlex
import subprocess
import sys

import pytest

from anabranch.hook.options import LaunchOptions, keep_draw
from anabranch.hook.startup import sitecustomize
from anabranch.launch.local.seeds import draw_for, scheduler_group
from anabranch.queue.protocol.host import Notice
from tests.support.up import up


@pytest.fixture
def chosen(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ANABRANCH_KEY", raising=False)
    (tmp_path / "train.py").write_text("import os\nprint(os.environ['REPEAT'], os.environ['SLURM_ARRAY_TASK_ID'])")

    def chosen(words="", *, program="python train.py", again=False, job=0, ignore=(), group="", **more):
        with monkeypatch.context() as patch:
            for name, value in more.pop("environment", {}).items():
                patch.setenv(name, value)
            notice = Notice(**{"first_job": 1, "salt": "a host"} | more)
            command = [*shlex.split(program), *words.split()]
            return draw_for(command, notice, again=again, job=job, ignore=ignore, name="gpu1", group=group)

    return chosen


@pytest.fixture
def draw(chosen):
    return lambda *words, **options: chosen(*words, **options).seed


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


def test_a_command_moves_on_once_its_draw_is_spent(draw):
    first = draw()
    assert draw(draws={1: first}) == first, "a late or restarted machine"
    second = draw(draws={1: first}, spent_draws=[first])
    assert draw(draws={1: first, 2: second}, spent_draws=[first]) == second != first
    third = draw(first_job=3, draws={2: second}, spent_draws=[second])
    assert third not in (first, second), "the host no longer lists the first job"
    assert draw(job=1, draws={1: first}, spent_draws=[first]) == first


def test_a_late_task_of_a_group_gets_its_draw_although_that_is_spent(chosen):
    first = chosen(group="array 7")
    notice = {"draws": {1: first.seed}, "spent_draws": [first.seed], "group_draws": {first.group: first.seed}}
    assert chosen().seed == first.seed, "a machine outside the group may start at the same time"
    assert chosen(group="array 7", **notice) == chosen(group="array 7", again=True, **notice) == first
    assert chosen(group="array 8", **notice).seed != first.seed
    assert chosen("--repeat 2", group="array 7", **notice).seed != first.seed


@pytest.mark.parametrize(
    "spellings",
    [
        ["python -m train", "torchrun --nproc-per-node 4 -m train", "python train.py"],
        ["python -m installed.train", "python -m torch.distributed.run --nnodes 1 -m installed.train"],
        ["bash run.sh", "./run.sh", "uv run sh run.sh"],
        ["trl sft", "uv run trl sft"],
    ],
    ids=lambda spellings: spellings[0],
)
def test_the_arguments_of_any_command_count_and_its_runner_does_not(draw, tmp_path, spellings):
    (tmp_path / "run.sh").write_text('python train.py "$@"')
    same = {draw("--repeat 1", program=one) for one in spellings}
    same.add(draw(program=f"bash -c '{spellings[0]} --repeat 1 --num_workers 2'"))
    assert len(same) == 1
    assert draw("--repeat 2", program=spellings[0]) not in same


def test_other_modules_and_shell_scripts_get_other_draws(draw, tmp_path):
    for rate in "12":
        (tmp_path / f"{rate}.sh").write_text(f"python train.py --rate {rate}")
    assert len({draw(program=one) for one in ("bash 1.sh", "bash 2.sh", "python -m one", "python -m two")}) == 4


def test_an_unfinished_job_of_release_0_12_keeps_its_draw(draw):
    of_the_script = 4639881118936214773
    of_any_module = 4663668739209868448
    assert draw("--repeat 1", draws={1: of_the_script}) == of_the_script
    module = {"program": "python -m installed --repeat 1", "draws": {1: of_any_module}}
    assert draw(**module) == of_any_module != draw(**module, spent_draws=[of_any_module])


def test_a_start_leaves_no_file_and_a_restart_gets_the_number_of_its_unfinished_job(tmp_path, monkeypatch):
    folder = tmp_path / "starts"
    assert [sitecustomize._claim_start(str(folder)) for _ in range(100)] == list(range(100))
    assert len(list(folder.iterdir())) == 1, "each start reads this folder"
    monkeypatch.setattr(sys, "anabranch_claim", str(folder / "7"), raising=False)
    keep_draw(is_used_up=False)
    assert [sitecustomize._claim_start(str(folder)) for _ in range(2)] == [7, 100]
    keep_draw(is_used_up=False)
    keep_draw(is_used_up=True)
    assert sitecustomize._claim_start(str(folder)) == 101


DRAWS = """
import json, pickle, random, sys
class Reader:
    opener = open
assert pickle.loads(pickle.dumps(open)) is open and Reader().opener(__file__).read()
assert pickle.loads(pickle.dumps(random.seed)) is random.seed
print(json.dumps([hash("a label"), random.random()]))
"""


@pytest.mark.processes
def test_processes_that_are_independent_alone_stay_so(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)

    def started(machine, script="train.py", *, own_data=False, **more):
        (tmp_path / script).write_text(DRAWS)
        environment = LaunchOptions(str(tmp_path / machine), draw=5, own_data=own_data).environment("") | more
        return json.loads(subprocess.check_output([sys.executable, tmp_path / script], env=environment))

    first = started("a")
    assert started("b") == started("c", LOCAL_RANK="0", RANK="0") == first
    others = [started("a"), started("d", "prepare.py"), started("e", LOCAL_RANK="1", RANK="1")]
    assert len({number for _, number in [first, *others]}) == 4
    sites = [started(name, own_data=True) for name in ("site 1", "site 2")]
    of_trainings = [started(name, **{sitecustomize.IN_TRAINING: "1"}) for name in ("worker 1", "worker 2")]
    hashes, numbers = zip(first, *sites, *of_trainings, strict=True)
    assert (len(set(hashes)), len(set(numbers))) == (1, 5), "they order a set alike, and draw unpredictably"
    monkeypatch.setenv("PYTHONHASHSEED", "3")
    assert started("f")[0] != first[0]


HELPERS = """
import multiprocessing, sys

def draw(results):
    import numpy
    results.put(numpy.random.random())

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    results = context.SimpleQueue()
    for _ in range(3):
        context.Process(target=draw, args=[results]).start()
        print(results.get())
"""


@pytest.mark.processes
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_forks_that_import_a_generator_draw_unlike_each_other_and_alike_on_every_machine(tmp_path, method):
    (tmp_path / "train.py").write_text(HELPERS)

    def draws(machine):
        environment = LaunchOptions(str(tmp_path / machine), draw=5).environment("")
        return subprocess.check_output([sys.executable, tmp_path / "train.py", method], env=environment).split()

    first = draws("a")
    assert len(set(first)) == 3
    assert draws("b") == first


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
def test_an_unseeded_script_draws_anew_once_its_job_is_over_unless_it_is_in_that_jobs_group(tmp_path):
    (tmp_path / "train.py").write_text(UNSEEDED)

    def launch(*options):
        command = [sys.executable, "-m", "anabranch", "launch", *options, run.url, sys.executable, "train.py"]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout, "trained nothing" in ended.stderr

    with up(tmp_path / "run", "--stay", "--set", "workers.heartbeat_s=20") as run:
        first, late, second = launch("--group", "array"), launch("--group", "array"), launch()
    assert late == (first[0], True)
    assert (second[0] != first[0], second[1]) == (True, False)
