"""A Python, torch or trainer that is too old is named while planning, before any machine installs."""

from __future__ import annotations

import pytest

from anabranch.errors import UsageError
from tests.support.local_environments import environment
from tests.support.planned_launch import planned, write

BARE = environment(has_torch=False)
LOCK = 'requires-python = "{}"\n[[package]]\nname = "torch"\nversion = "{}"\n'


@pytest.mark.parametrize("machine", ["a", "local"])
def test_the_local_environment_is_checked_where_it_counts(tmp_path, machine):
    here = environment(torch="1.12.1+cu113")
    with pytest.raises(
        UsageError, match=r"torch 1\.12\.1\+cu113, and Anabranch needs torch 2\.10 or newer\. Upgrade"
    ):
        planned(tmp_path, here=here, machines={machine: machine})
    assert not (tmp_path / ".anabranch").exists()
    assert planned(tmp_path, here=here, python="/theirs").record.packages.floors == {"torch": (2, 10)}
    planned(tmp_path, here=here, setup="pip install --upgrade torch")
    planned(tmp_path, here=environment(torch="2.10.0a0+f70bd71"))


def test_an_old_python_is_replaced_only_on_request(tmp_path):
    here = environment().model_copy(update={"version": (3, 9)})
    with pytest.raises(UsageError, match=r"Python 3\.9, and Anabranch needs Python 3\.14.*--packages installed"):
        planned(tmp_path, here=here)
    assert planned(tmp_path, here=here, packages="installed").record.packages.version == "3.14"


@pytest.mark.parametrize(
    "lines",
    [
        "Torch==1.12.1+cu113",
        "torch>=2,<2.10",
        "torch~=2.3.0  --hash=sha256:0",
        "torch==2.1.*; sys_platform == 'linux'",
        "torch\n-c limits.txt",
        "torch\ntorchvision==0.15.2",
        "https://example.org/torch-2.0.1%2Bcu118-cp310-cp310-linux_x86_64.whl",
    ],
)
def test_requirements_that_allow_only_an_old_torch_are_named(tmp_path, lines):
    write(tmp_path, "requirements.txt", text=lines)
    write(tmp_path, "limits.txt", text="torch<2")
    with pytest.raises(UsageError, match=r"requirements\.txt asks for torch.*needs torch 2\.10 or newer"):
        planned(tmp_path, here=BARE)


@pytest.mark.parametrize(
    "line",
    ["torch>=1.8", "torch~=2.1", "torch>2.10,<2.11", "torch==2.10.1+cpu", "torch==2.2.2; sys_platform == 'darwin'"],
)
def test_requirements_that_allow_a_new_torch_pass(tmp_path, line):
    write(tmp_path, "requirements.txt", text=f"{line}\ntransformers==4.30\ntorchvision==0.25.*")
    planned(tmp_path, here=BARE)


def test_an_old_local_version_counts_only_where_the_list_would_keep_it(tmp_path):
    write(tmp_path, "requirements.txt", text="torch\nrows")
    with pytest.raises(UsageError, match=r"would get your torch 2\.1\.0.*Write torch>=2\.10"):
        planned(tmp_path, here=environment(torch="2.1.0"))
    write(tmp_path, "requirements.txt", text="torch>=2.10\nrows")
    planned(tmp_path, here=environment(torch="2.1.0"))


@pytest.mark.parametrize(
    ("python", "torch", "problem"), [(">=3.8", "2.1.0", r"has torch 2\.1\.0"), ("==3.9.*", "2.10.0", "is for Python")]
)
def test_a_lock_is_checked(tmp_path, python, torch, problem):
    write(tmp_path, "uv.lock", text=LOCK.format(python, torch))
    write(tmp_path, "pyproject.toml", text="")
    with pytest.raises(UsageError, match=f"uv.lock {problem}"):
        planned(tmp_path, here=BARE)


@pytest.mark.parametrize(
    ("script", "problem"),
    [
        ("from transformers import Seq2SeqTrainer as T\nT()", r"transformers 4\.30\.0.*4\.56"),
        ("from lab import run", "transformers"),
        ("import pytorch_lightning as pl\npl.Trainer()", r"pytorch-lightning 1\.9\.0.*2\.5"),
        ("import hydra, pytorch_lightning", "pytorch-lightning"),
        ("from transformers import AutoTokenizer, Trainer\nAutoTokenizer()", ""),
        ("from pytorch_lightning import seed_everything\nfrom mine import Trainer\nTrainer()", ""),
        ("import anabranch, lab.run\nanabranch.share()", ""),
        ("not Python (", ""),
    ],
)
def test_only_a_trainer_that_the_command_uses_is_checked(tmp_path, script, problem):
    write(tmp_path, "train.py", text=script)
    write(tmp_path, "lab/run.py", text="from . import trainer")
    write(tmp_path, "lab/trainer.py", text="import trl\nclass Mine(trl.SFTTrainer): ...")
    write(tmp_path, "trainer.yaml", text="_target_: pytorch_lightning.Trainer")
    here = environment(transformers="4.30.0", pytorch_lightning="1.9.0")
    planned(tmp_path, here=here, options=["--loss=mean"])
    if problem:
        with pytest.raises(UsageError, match=problem):
            planned(tmp_path, ["python", "-m", "train"], here=here)
    else:
        planned(tmp_path, here=here)
