"""`anabranch.connect` in real Jupyter kernels."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

import anabranch
from anabranch.errors import UsageError
from anabranch.hook.options import launched
from tests.support.tools import packages_path, require
from tests.support.wait import wait_until_sync

ROOT = Path(__file__).parents[2]

IMPORTS = """import anabranch, os, pathlib, time, torch
def wait_for_the_other(name):
    pathlib.Path(f"{name}.{os.getpid()}").touch()
    while len(list(pathlib.Path().glob(f"{name}.*"))) < 2:
        time.sleep(0.05)"""
LOOP = """anabranch.connect(name="NAME")
torch.manual_seed(0)
x = torch.randn(320, 4)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True)), batch_size=16)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
job = anabranch.share(model, optimizer, loader, epochs=6, divisible=True)
BEFORE
for epoch in job.epochs():
    for inputs, targets in job.batches():
        torch.nn.functional.mse_loss(model(inputs), FACTOR * targets).backward()
        optimizer.step()
        optimizer.zero_grad()
print("weights", model.weight.flatten().tolist())"""
TRAINER = f"""anabranch.connect()
import sys
sys.argv = ["train.py", "--examples", "128", "--epochs", "1"]
{(ROOT / "examples/train.py").read_text().replace("from __future__ import annotations", "")}"""


def loop(name, factor, before=""):
    return LOOP.replace("NAME", name).replace("FACTOR", factor).replace("BEFORE", before)


def weights(output):
    return json.loads(re.search(r"^weights (.*)", output, re.MULTILINE)[1])


@pytest.mark.release
@pytest.mark.processes
def test_two_kernels_share_a_loop_and_each_edit_of_a_cell_is_a_new_job(tmp_path):
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{require(packages_path('jupyter'), 'jupyter')}"}
    environment |= {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    with ExitStack() as stack:

        def start(*words):
            process = subprocess.Popen(
                [sys.executable, *words], cwd=tmp_path, env=environment, stdout=subprocess.PIPE
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        start("-m", "anabranch", "up", "--dir", "run", "--stay")
        wait_until_sync((tmp_path / "run/url").exists, "the host listens")
        environment["ANABRANCH_URL"] = (tmp_path / "run/url").read_text().strip()
        shared = {name: [IMPORTS, loop(name, "3", "wait_for_the_other('joined')")] for name in "ab"}
        failing = [loop("a", "undefined"), loop("a", "1", "raise KeyError('before the loop')")]
        later = ["wait_for_the_other('done')", *failing, loop("a", "2"), TRAINER]
        for name, cells in {"a": [*shared["a"], *later], "b": [*shared["b"], later[0]]}.items():
            (tmp_path / f"{name}.json").write_text(json.dumps(cells))
        kernels = [start(str(ROOT / "tests/support/run_notebook.py"), f"{name}.json") for name in "ab"]
        a, b = (json.loads(kernel.communicate(timeout=400)[0]) for kernel in kernels)
    assert "job 1" in a[1], a
    assert "job 1" in b[1], b
    assert weights(a[1]) == weights(b[1]) == pytest.approx([3.0] * 4, abs=0.2)
    assert "'undefined' is not defined" in a[3]
    assert "before the loop" in a[4]
    assert "the code of the running cell is not that of job" in a[5]
    assert weights(a[5]) == pytest.approx([2.0] * 4, abs=0.2)
    assert "the job is finished at step 4 of 4" in a[6], a[6]
    assert (tmp_path / "runs/sorter/model.safetensors").is_file()


@pytest.mark.parametrize("is_set", [True, False])
def test_a_loop_says_that_it_trains_alone_if_a_url_is_set(is_set, monkeypatch, capsys, caplog):
    monkeypatch.setenv("ANABRANCH_URL", "redis://:secret@127.0.0.1:1/0" if is_set else "")
    model = torch.nn.Linear(1, 1)
    anabranch.share(model, torch.optim.SGD(model.parameters()), [torch.ones(1)], epochs=1)
    said = capsys.readouterr().err + caplog.text
    assert ("trains alone" in said and "anabranch.connect()" in said) == is_set
    assert "secret" not in said


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [({}, "no run URL"), ({"url": "redis://h/0", "name": "a b"}, "a b"), ({"ignore": "lr"}, "a list of names")],
)
def test_a_bad_argument_connects_nothing(arguments, problem, monkeypatch):
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    with pytest.raises(UsageError, match=problem):
        anabranch.connect(**arguments)
    assert launched() is None
