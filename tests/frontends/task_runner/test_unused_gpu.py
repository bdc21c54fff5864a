"""A worker logs its device, and warns about a GPU that torch does not see."""

import pytest
import torch

from anabranch.cli.errors import one_line
from anabranch.frontends.task_runner import fit
from anabranch.workers.common import unused_gpu

LISTED = "GPU 0: NVIDIA GeForce RTX 3090 (UUID: GPU-1)"


@pytest.mark.parametrize(
    ("wish", "listed", "visible", "cuda", "warning"),
    [
        ("auto", LISTED, "0", None, "(NVIDIA GeForce RTX 3090) that torch"),
        ("all", LISTED, "0", "13.0", "update the driver for CUDA 13.0"),
        ("auto", "Driver/library version mismatch", "0", "13.0", "needs a reboot"),
        ("auto", "AMD", "0", None, "(AMD) that torch"),
        ("auto", "No devices were found", "0", None, ""),
        ("auto", LISTED, "", "13.0", ""),
        ("cpu", LISTED, "0", None, ""),
    ],
)
def test_an_unintended_fallback_is_reported(tmp_path, monkeypatch, caplog, wish, listed, visible, cuda, warning):
    caplog.set_level("INFO", "anabranch.worker")
    program = tmp_path / ("kfd" if listed == "AMD" else "nvidia-smi")
    program.write_text(f"#!/bin/sh\necho '{listed}'\n")
    program.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr(unused_gpu, "_AMD_DRIVER", tmp_path / "kfd")
    monkeypatch.setattr("platform.system", lambda: "Linux")
    monkeypatch.setattr(torch.version, "cuda", cuda)
    monkeypatch.setattr(fit, "_available", lambda kind: False)
    fit.prepare_device(wish, None)
    *warnings, device = caplog.messages
    assert device.startswith("device: cpu, 1 thread")
    assert [warning in message for message in warnings] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("device", "is_usable", "warning"),
    [("cpu", False, "(AMD) that torch"), ("cpu", True, "although torch can use a GPU"), ("meta", True, "")],
)
def test_a_script_on_the_cpu_of_a_gpu_machine_is_reported(tmp_path, monkeypatch, caplog, device, is_usable, warning):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(unused_gpu, "_AMD_DRIVER", tmp_path)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: is_usable)
    unused_gpu.warn_of_training_on_the_cpu(torch.nn.Linear(1, 1, device=device))
    assert [warning in message for message in caplog.messages] == [True] * bool(warning)


def test_a_gpu_without_kernels_gets_a_remedy():
    assert "install another" in one_line(RuntimeError("CUDA error: no kernel image is available for execution"))
