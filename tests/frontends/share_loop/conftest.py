import pytest
import torch

from anabranch.frontends.share_loop import launched
from anabranch.hook.options import VARIABLE, LaunchOptions
from tests.support.training.scripted_run import ScriptedRun


@pytest.fixture
def scripted(monkeypatch, tmp_path):
    """Returns a function that makes the next `anabranch.share` join a `ScriptedRun`."""
    monkeypatch.setattr(torch, "load", torch.load)  # A worker that lacks a file guards it even after its loop.

    def start(*args, **named):
        run = ScriptedRun(*args, **named)
        monkeypatch.setenv(VARIABLE, LaunchOptions(str(tmp_path / "started")).environment("")[VARIABLE])
        monkeypatch.setattr(launched, "join_job", run.join_job)
        monkeypatch.setattr(launched, "new_worker", run.share)
        return run

    return start
