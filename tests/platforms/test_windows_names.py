"""A script on Windows is the same experiment as on Linux."""

import ntpath
import sys

import pytest

from anabranch.hook import catch_up_files
from anabranch.hook.startup import sitecustomize
from anabranch.inspection.machine import is_location
from anabranch.launch.ssh.packaging import local_environment


@pytest.mark.parametrize("text", ["D:/data", r"D:\data", r"\\nas\pictures\cats"])
def test_a_path_of_windows_is_a_location(text):
    assert is_location(text)


@pytest.mark.parametrize("text", ["owner/name", r"\\boxed\{(.*)\}", "Q: a/b"])
def test_other_text_is_none(text):
    assert not is_location(text)


@pytest.mark.parametrize("name", ["yolo", "yolo.EXE", "yolo-script.py"])
def test_a_command_has_one_name_for_its_seed(monkeypatch, name):
    monkeypatch.setattr(sys, "argv", [name])
    assert sitecustomize._program() == "yolo"


def test_a_file_on_another_drive_is_named_in_full(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("os.path.relpath", lambda path: ntpath.relpath(path, r"C:\project"))
        message = catch_up_files.SettledFiles([r"D:\out\a.pt", r"C:\project\b.pt"], []).describe()
    assert r"D:\out\a.pt, b.pt" in message


@pytest.mark.parametrize("line", [r"call .\venv\Scripts\activate.bat", r'"%~dp0venv\Scripts\python.exe" train.py'])
def test_the_environment_of_a_batch_file_is_found(tmp_path, monkeypatch, line):
    monkeypatch.setattr(local_environment, "IS_WINDOWS", True)
    (tmp_path / "venv").mkdir()
    (tmp_path / "venv/pyvenv.cfg").touch()
    (tmp_path / "train.bat").write_text(line)
    text = local_environment.wrapper_text(tmp_path, ["train.bat"])
    assert local_environment.environments_in(tmp_path, text) == [tmp_path / "venv"]
