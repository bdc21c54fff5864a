"""A machine's store is private, and survives other launches and scripts that write to their data."""

from __future__ import annotations

import io
import os
import subprocess
from pathlib import Path

import pytest

from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.remote import folder
from anabranch.launch.ssh.remote.store import PIECE_BYTES, Header, Store
from tests.support.placed_worker import Worker
from tests.support.planned_launch import write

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
    store.provide(KEY, list(HEADER[1:3]), f"{tmp_path}/copy", is_shared=False)
    assert (tmp_path / "copy").stat().st_mtime_ns == HEADER.mtime_ns


@pytest.fixture
def pair(worker):
    write(worker.root, "rows", text="x" * 2_000_000)
    return worker, Worker(worker.root, Path(worker.place).with_name("gpu2"))


def append_on_both(pair, *arguments):
    for worker in pair:
        worker.start(*arguments)
    for worker in pair:
        with (worker.project / "rows").open("a") as file:
            file.write("y")
    return (pair[0].project / "rows").read_text().count("y")


def test_a_file_to_which_a_wrapper_redirects_is_not_shared(pair):
    write(pair[0].root, "run.sh", text='cat new >> "$DATA/rows"')
    assert (append_on_both(pair, "1", "run.sh"), pair[0].problem()) == (1, "")


def test_any_other_write_to_shared_data_stops_one_launch(pair):
    append_on_both(pair, "1")
    assert "has written to rows" in pair[0].problem()
    assert not pair[0].written()
    assert (append_on_both(pair, "2"), pair[0].problem()) == (1, "")


def test_an_entry_that_changes_before_the_tree_gets_it_is_sent_again(pair, monkeypatch):
    first, second = pair
    first.start("1")
    receive = folder.receive
    with monkeypatch.context() as patch:
        patch.setattr(
            folder, "receive", lambda *args, **named: write(first.project, "rows") or receive(*args, **named)
        )
        assert (second.start("1"), second.placing) == ([], None)
    assert second.start("1") == ["rows"]


@pytest.mark.processes
def test_mapping_a_dataset_copies_it_only_with_a_mode_for_writing(pair):
    pair[0].start("1")
    code = "import numpy\nfor named in ({}, {'mode': 'r+'}): numpy.memmap('rows', **named); print(os.stat('rows')[3])"
    assert pair[0].run(code).split() == ["2", "1"]
