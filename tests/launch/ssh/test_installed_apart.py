"""Anabranch may be installed apart from the script's environment, as `uv tool install` and pipx do."""

from __future__ import annotations

import os
import sys

import pytest
from typer.testing import CliRunner

from anabranch.cli import app, errors, script_python
from anabranch.launch.local import launch as local
from anabranch.launch.ssh.machines import local_layer
from anabranch.launch.ssh.packaging import local_environment
from tests.support.local_environments import environment


@pytest.mark.parametrize(
    ("here", "path"),
    [
        (environment(), "/layer:/mine"),
        (environment(anabranch="0.14.0"), "/mine"),
        (environment(has_torch=False), "/mine"),
    ],
)
def test_a_plain_launch_lends_anabranch_to_an_environment_that_lacks_it(monkeypatch, here, path):
    def install(*_):
        return ("/layer",)

    monkeypatch.setenv("PYTHONPATH", "/mine")
    monkeypatch.setattr(script_python, "find_spec", lambda _: None)
    monkeypatch.setattr(local_environment, "find", lambda *_: here)
    monkeypatch.setattr(local_layer, "_install", install)
    monkeypatch.setattr(local, "launch", lambda *_, **__: 0)
    assert CliRunner().invoke(app, ["launch", "--dry-run", "--", "python", "train.py"]).exit_code == 0
    assert os.environ["PYTHONPATH"] == path


@pytest.mark.parametrize("mark", ["uv-receipt.toml", "pipx_metadata.json"])
def test_a_command_that_needs_torch_says_where_to_get_it(tmp_path, monkeypatch, mark):
    (tmp_path / mark).touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    assert " install --force '.[worker,hf]'" in errors.one_line(ModuleNotFoundError(name="peft"))
