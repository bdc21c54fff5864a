"""A machine's store is private, and survives other launches and scripts that write to their data."""

from __future__ import annotations

import io
import os
import subprocess
from pathlib import Path

import pytest

from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.remote.store import PIECE_BYTES, Header, Store

KEY = "a" * 24
CONTENT = bytes(range(256)) * (PIECE_BYTES // 100)
HEADER = Header(KEY, len(CONTENT), 10**18, 0o644)


@pytest.mark.processes
def test_our_folders_become_private_and_the_users_own_stay_as_they_are(tmp_path):
    script = f"umask 022; mkdir -p me/store me/theirs\n{probe.script(f'{tmp_path}/me')}"
    subprocess.run(["sh", "-c", script], cwd=tmp_path, check=True, capture_output=True)
    readable = [path.name for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077]
    assert sorted(readable) == ["me", "theirs"]


@pytest.mark.parametrize("is_meanwhile", [True, False])
def test_two_launches_upload_one_file(tmp_path, is_meanwhile):
    store = Store(str(tmp_path))
    seen = []

    def upload_the_rest():
        header = HEADER._replace(offset=1000, basis=seen[0])
        Store(str(tmp_path)).add(header, io.BytesIO(CONTENT[1000:]), lambda _: None)

    def look(_):
        seen.append(store.parts()[KEY])
        if is_meanwhile:
            upload_the_rest()

    store.add(HEADER, io.BytesIO(CONTENT), look)
    upload_the_rest()
    assert (Path(store.path_of(KEY)).read_bytes(), store.parts()) == (CONTENT, {})


def test_a_volume_may_refuse_modes(tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise PermissionError

    monkeypatch.setattr(os, "chmod", refuse)
    store = Store(str(tmp_path))
    store.add(HEADER, io.BytesIO(CONTENT), lambda _: None)
    store.provide(KEY, f"{tmp_path}/copy", is_shared=False)
    assert (tmp_path / "copy").stat().st_mtime_ns == HEADER.mtime_ns
