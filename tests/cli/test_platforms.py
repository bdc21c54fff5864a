"""The commands' rules for Windows. `tests/wine/` runs them there."""

from pathlib import PureWindowsPath

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.cli.workers import task_options


def test_hub_names_and_paths_survive_on_windows():
    options = task_options(PureWindowsPath("owner/name"), PureWindowsPath(r"C:\data\a.csv"), None)
    assert options == {"model": "owner/name", "data": "C:/data/a.csv"}


@pytest.mark.parametrize("command", ["up", "demo", "chaos", "synchronizer", "merger", "attach"])
def test_hosting_commands_point_to_wsl(command, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("anabranch._util.system.IS_WINDOWS", True)
    assert "run this command in WSL" in str(CliRunner().invoke(app, [command]).exception)
