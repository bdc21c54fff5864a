"""`scripts/gpu_check.sh` passes its options on to `anabranch gpu-check`, and its checks pass on the CPU."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ALL = "--only=worker --only=stall --only=codecs --only=two_workers --only=island"


def wrapper(options, **environment):
    command = [ROOT / "scripts" / "gpu_check.sh", *options.split()]
    done = subprocess.run(command, env=os.environ | environment, cwd="/", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "out", "added"),
    [
        ("--quick", "", f"--report docs/results/gpu-{{device}}.json --require-gpu {ALL}"),
        ("--device cpu --only stall", "there", "--report there/gpu_check.json"),
        ("--only=stall --device=cpu", "there", "--report there/gpu_check.json"),
    ],
)
def test_the_wrapper_adds_its_own_defaults(options, out, added):
    assert wrapper(options, PYTHON="echo", OUT=out) == f"-m anabranch gpu-check {added} {options}\n"


@pytest.mark.soak
@pytest.mark.timeout(330)
def test_real_processes_at_toy_size(tmp_path):
    only = "--only worker --only codecs --only two_workers --only island"
    wrapper(f"--device cpu --quick {only}", PYTHON=sys.executable, OUT=str(tmp_path))
    [path] = tmp_path.iterdir()
    assert path.name == "gpu_check.json"
    for private in (socket.gethostname(), str(ROOT), str(tmp_path), "redis://"):
        assert private not in path.read_text()
    checks = json.loads(path.read_text())["checks"]
    assert [name for name, check in checks.items() if not check["ok"]] == ["stall"]
    worker, two, island = (checks[name]["figures"] for name in ("worker", "two_workers", "island"))
    assert worker["heldout_loss_ratio"] < 1
    assert min(two["merged_share_one"], two["merged_share_two"], two["together_of_alone"]) > 0
    for figures in (worker, island):
        assert figures["rounds_merged"] >= 4
        assert 0 < figures["merged_share"] <= 1
    for figures in (worker, two, island):
        assert (figures["ledger_balanced"], figures["ledger_mismatches"]) == (True, 0)
