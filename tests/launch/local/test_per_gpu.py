"""Whose files remain after `--per-gpu` on Windows. A stand-in replaces each worker's launch."""

import os

import pytest

from anabranch.errors import UsageError
from anabranch.launch.local import per_gpu

pytestmark = pytest.mark.processes

WORKER = """
import os, pathlib, sys, time
from anabranch.hook import marks
from anabranch.hook.private_wrappers import PrivateFiles, PrivateWrappers

options = dict(word.split("=") for word in sys.argv if "=" in word)
folder = options["--own-folder"]
PrivateWrappers(PrivateFiles(folder, options["--first-folder"])).watch()
gpu = os.environ["CUDA_VISIBLE_DEVICES"]
fate = sys.argv[int(gpu) - 2]
pathlib.Path("model").write_text(gpu)
if fate == "waits":
    time.sleep(600)
if fate == "stops":
    sys.exit(3)
marks.add(folder, marks.JOINED)
if fate == "fails":
    os.mkdir("half")
    pathlib.Path("half/written").touch()
    sys.exit("out of memory")
if fate == "late":
    marks.add(folder, marks.MISSED_PAUSES)
if fate != "leaves":
    marks.add(folder, marks.TRAINED)
"""


@pytest.mark.parametrize(
    ("fates", "status", "result", "kept", "words"),
    [
        ("trains trains", 0, "0", [], "2 GPUs"),
        ("trains fails", 0, "0", [], "out of memory"),
        ("trains waits", 0, "0", [], "has not joined"),
        ("late late", 0, "0", [], "2 GPUs"),
        ("fails trains", 0, "1", ["0"], "those of GPU 1"),
        ("late trains", 0, "1", ["0"], "those of GPU 1"),
        ("fails late", 0, "1", ["0"], "later weights"),
        ("stops trains", 3, "0", ["1"], "later checkpoints"),
        ("fails fails", 1, "0", ["1"], "later checkpoints"),
        ("leaves leaves", 75, "0", ["1"], "later checkpoints"),
    ],
)
def test_the_best_files_stay_and_no_result_is_lost(tmp_path, monkeypatch, fates, status, result, kept, words):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(per_gpu.signals, "queued", list)
    monkeypatch.setattr(per_gpu, "LATE_WORKERS_S", 0.5 if "waits" in fates else 600)
    messages = []
    assert per_gpu.launch("", ["-c", WORKER], fates.split(), "pc", ["0", "1"], messages.append) == status
    assert (tmp_path / "model").read_text() == result
    assert [file.read_text() for file in (tmp_path / ".anabranch").rglob("model")] == kept
    assert (tmp_path / "half").exists() == (fates == "fails fails")
    assert words in "\n".join(messages)


def test_a_busy_gpu_is_used_only_on_request(tmp_path, monkeypatch):
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\necho 0, 580, 9000, 12000, 0, GPU-a; echo 1, 580, $USED, 12000, 0, GPU-b")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert per_gpu.free_gpus(len) == ["1"]
    monkeypatch.setenv("USED", "9000")
    with pytest.raises(UsageError, match="CUDA_VISIBLE_DEVICES to 0,1"):
        per_gpu.free_gpus(len)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    assert per_gpu.free_gpus(len) == ["0", "1"]
