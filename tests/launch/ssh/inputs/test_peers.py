"""One machine's store fills from another's, over a real connection on loopback."""

from __future__ import annotations

import io

import pytest

from anabranch.launch.ssh.remote import peers
from anabranch.launch.ssh.remote.store import PIECE_BYTES, Header, Store

OURS = "a" * 24
OTHERS = "b" * 24
CONTENT = bytes(range(256)) * (PIECE_BYTES // 100)
STAMP = [len(CONTENT), 10**18, 0]


def add(store, key, content):
    store.add(Header(key, *STAMP[:2], 0o644), io.BytesIO(content), lambda _: None)


@pytest.fixture
def server(tmp_path):
    store = Store(str(tmp_path / "source"))
    add(store, OURS, CONTENT)
    add(store, OTHERS, CONTENT)
    with peers.serving(store, {OURS: STAMP}, "127.0.0.1") as found:
        yield found | {"host": "127.0.0.1"}


def test_a_pull_continues_a_file_and_gets_nothing_of_another_launch(server, tmp_path):
    store = Store(str(tmp_path / "target"))
    with pytest.raises(EOFError):
        add(store, OURS, CONTENT[:1001])
    counts = []
    assert peers.pull(store, [OTHERS, OURS], server, counts.append) == [OTHERS]
    assert (counts[0], store.has(OURS, STAMP), store.parts()) == (1001, True, {})
    with open(store.path_of(OURS), "rb") as file:
        assert file.read() == CONTENT


@pytest.mark.parametrize("wrong", ["password", "certificate"])
def test_both_sides_must_be_those_that_the_launcher_has_introduced(server, tmp_path, wrong):
    assert peers.pull(Store(str(tmp_path / "target")), [OURS], server | {wrong: "0" * 32}, print) == [OURS]


def test_a_part_with_other_bytes_is_not_continued(server, tmp_path):
    store = Store(str(tmp_path / "target"))
    with pytest.raises(EOFError):
        add(store, OURS, bytes(1001))
    assert peers.pull(store, [OURS], server, lambda _: None) == []
    with open(store.path_of(OURS), "rb") as file:
        assert file.read() == CONTENT
