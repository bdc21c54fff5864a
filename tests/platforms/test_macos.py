"""What a Mac needs as a launcher. Stand-ins replace its programs and its file system."""

import os
import unicodedata
from contextlib import closing

import psutil
import pytest

from anabranch._util.system import processes
from anabranch.launch.ssh.packaging.ignore_rules import IgnoreRules
from tests.support.wait import wait_until_sync


@pytest.mark.processes
def test_a_mac_stays_awake_only_during_the_block(tmp_path, monkeypatch):
    call = tmp_path / "call"
    (tmp_path / "caffeinate").write_text(f'#!/bin/sh\necho $$ "$@" >{call}.new; mv {call}.new {call}; exec sleep 600')
    (tmp_path / "caffeinate").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr("anabranch._util.system.IS_MACOS", True)
    with processes.kept_awake():
        wait_until_sync(call.exists, "the start of caffeinate")
        pid, *arguments = call.read_text().split()
        assert arguments == ["-i", "-w", str(os.getpid())]
        assert psutil.pid_exists(int(pid))
    assert not psutil.pid_exists(int(pid))


@pytest.mark.parametrize("as_on_a_mac", [False, True])
def test_ignore_rules_follow_the_letter_case_of_the_file_system(tmp_path, as_on_a_mac):
    (tmp_path / ".gitignore").write_text("private/\n*.CSV\nÄrzte/\n", encoding="utf-8")
    other_spelling = tmp_path / ".GITIGNORE"
    if as_on_a_mac and not other_spelling.exists():
        other_spelling.symlink_to(".gitignore")
    with closing(IgnoreRules(tmp_path)) as rules:
        for name in ("Private", "rows.csv", unicodedata.normalize("NFD", "ärzte")):
            assert rules.is_ignored(tmp_path / name, is_folder=True) == other_spelling.exists()
        assert rules.is_ignored(tmp_path / "private", is_folder=True)
        assert not rules.is_ignored(tmp_path / "public", is_folder=True)
