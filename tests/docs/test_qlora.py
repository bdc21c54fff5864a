"""The QLoRA guide, typed on a machine that seems to have two GPUs, with a tiny model for the pretrained one."""

import os
import re
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.documents import lines_of

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/guides/qlora.md"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def make_project(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Copy the example, and make its default model a folder of the project."""
    project = shutil.copytree(ROOT / "examples/qlora", folder / "project")
    monkeypatch.syspath_prepend(ROOT / "examples")
    # On a CPU with AVX512-BF16, bitsandbytes cannot evaluate a layer that is narrower than its blocks of 64 weights.
    import_module("hf_trainer").make_tiny_model(project / MODEL, (project / "finetune.py").read_text(), width=64)
    return project


def with_two_gpus(folder: Path) -> dict[str, str]:
    """Return an environment in which the launcher finds two GPUs. The workers still train on the CPU."""
    program = folder / "nvidia-smi"
    program.write_text("#!/bin/sh\necho 0, 580.65.06\necho 1, 580.65.06\n")
    program.chmod(0o755)
    path = os.pathsep.join([str(folder), str(Path(sys.executable).parent), os.environ["PATH"]])
    return os.environ | {"PATH": path, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


def test_every_launch_starts_the_command_that_runs_alone():
    lines = lines_of(PAGE)
    launched = {line.partition(" -- ")[2] for line in lines if line.startswith("anabranch launch")}
    assert launched == {"python finetune.py"}
    assert "python finetune.py" in lines
    assert "anabranch" not in (ROOT / "examples/qlora/finetune.py").read_text().lower()


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_two_workers_train_an_adapter_that_the_guide_can_load(tmp_path, monkeypatch):
    pytest.importorskip("bitsandbytes")
    project = make_project(tmp_path, monkeypatch)
    [line] = [line for line in lines_of(PAGE) if "--per-gpu" in line]

    launch = subprocess.run(
        f"exec {line}", shell=True, cwd=project, env=with_two_gpus(tmp_path), capture_output=True, text=True
    )

    output = launch.stdout + launch.stderr
    assert launch.returncode == 0, output
    assert len(list(project.glob(".anabranch/1/logs/local.gpu?.log"))) == 2, output
    assert (project / "out/checkpoint-20/adapter_model.safetensors").is_file()

    monkeypatch.chdir(project)
    [code] = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    names = {}
    exec(code, names)  # noqa: S102
    learned = [weight for name, weight in names["model"].named_parameters() if "lora_B" in name]
    assert learned
    assert all(weight.any() for weight in learned)  # They begin as zeros.
