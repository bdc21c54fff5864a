from __future__ import annotations

import pytest

from anabranch.launch.ssh.remote import folder, view
from tests.support.placed_worker import Worker
from tests.support.planned_launch import write


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The user's home, with the project `lab` as the current folder."""
    write(tmp_path, "home/lab/train.py")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for name in ("XDG_CONFIG_HOME", "YOLO_CONFIG_DIR", "ANABRANCH_URL"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path / "home/lab")
    return tmp_path / "home"


@pytest.fixture
def worker(home, tmp_path, monkeypatch):
    monkeypatch.setattr(folder.overlay, "create", lambda *_: None)
    monkeypatch.setattr(view, "works", lambda *_: False)
    return Worker(home / "lab", tmp_path / "machine/projects/lab/1/gpu1")
