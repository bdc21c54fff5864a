"""A folder of text as tokens, kept on disk: made anew whenever something is different, and no more often."""

from __future__ import annotations

import errno
import os
import re

import numpy as np
import pytest

from anabranch.errors import UsageError
from anabranch.workers.data import tokens
from anabranch.workers.data.tokens import _key, load_tokens
from tests.support.training.tokenizer import tokenizer


def test_whatever_is_different_has_tokens_of_its_own(tmp_path):
    (path := tmp_path / "a.txt").write_text("one")
    (other := tokenizer()).add_tokens(["new"])
    plain = {
        "files": [path],
        "tokenizer": tokenizer(),
        "max_bytes": 100,
        "encoding": "utf-8",
        "column": "",
        "directory": tmp_path,
    }
    changes = [
        {},
        {"files": []},
        {"tokenizer": other},
        {"max_bytes": 101},
        {"encoding": "latin-1"},
        {"column": "text"},
    ]
    found = {_key(**{**plain, **change}) for change in changes}
    os.utime(path, ns=(1, 1))
    found.add(key := _key(**plain))
    assert _key(**plain) == key
    path.write_text("three")
    os.utime(path, ns=(1, 1))
    found.add(_key(**plain))
    assert len(found) == len(changes) + 2


def test_what_a_limit_leaves_out_is_told_each_time(tmp_path, monkeypatch, caplog):
    """Also where the tokens are there already."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (text := tmp_path / "text").mkdir()
    for number in range(40):
        (text / f"{number}.txt").write_text("x" * 1000)
    reads = tokenizer()
    for _ in range(2):
        found = load_tokens(text, reads, 10_000)
    read = sum(int((part != reads.eos_token_id).sum()) for part in (found.train, found.heldout))
    [once, again] = [message for message in caplog.messages if "max_mb" in message]
    assert once == again
    left = f"skipped {(40_000 - read) / 1000:.3g} kB in"
    assert re.match(rf"{re.escape(f'{text}: {left}')} \d+ files, starting .* task\.options\.max_mb = 0\.01 ", once)


def test_a_folder_and_the_one_above_it_hold_out_their_own_files(tmp_path, monkeypatch):
    """Which ones are told by their paths below it."""
    (text := tmp_path / "text" / "below").mkdir(parents=True)
    for number in range(200):
        (text / f"{number}.txt").write_text(f"{number:03}" * 10)
    found = []
    for order in ((text.parent, text), (text, text.parent)):
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / f"cache {len(found)}"))
        found.append({place: load_tokens(place, tokenizer(), 10**6).fingerprint for place in order})
    assert found[0] == found[1], "whatever was read before"
    assert len(set(found[0].values())) == 2


def test_a_full_disk_gets_its_space_back(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (text := tmp_path / "a.txt").write_text("a few words " * 100)
    save = np.save

    def fill(path, array):
        if path.name == "heldout.npy":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        save(path, array)

    with monkeypatch.context() as full:
        full.setattr(np, "save", fill)
        with pytest.raises(UsageError, match="No space left on device; set XDG_CACHE_HOME"):
            load_tokens(text, tokenizer(), 10**6)
    assert not list((tmp_path / "cache" / "anabranch" / "tokens").iterdir())
    assert load_tokens(text, tokenizer(), 10**6).train.size


@pytest.mark.parametrize("name", ["meta.json", "train.npy", "heldout.npy"])
@pytest.mark.parametrize("left", [None, 0])
def test_tokens_that_are_damaged_are_made_anew(tmp_path, monkeypatch, name, left):
    """A machine that went down may have written nothing of a file; others clean up what is old."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (text := tmp_path / "a.txt").write_text("a few words " * 100)
    whole = load_tokens(text, tokenizer(), 10**6)
    [place] = (tmp_path / "cache" / "anabranch" / "tokens").iterdir()
    (place / name).unlink()
    if left is not None:
        (place / name).touch()
    again = load_tokens(text, tokenizer(), 10**6)
    assert (again.fingerprint, again.heldout.tolist()) == (whole.fingerprint, whole.heldout.tolist())


class Slow:
    """A tokenizer that is none of the fast ones: a token for each letter, by its number."""

    def __init__(self, size=1 << 16, end=None):
        self.size, self.eos_token_id, self.given, self.vocabulary = size, end, [], {"a": 97}

    def __len__(self):
        return self.size

    def get_vocab(self):
        return self.vocabulary

    def __call__(self, texts, add_special_tokens, verbose):
        self.given += texts
        return {"input_ids": [[ord(letter) for letter in text] for text in texts]}


@pytest.mark.parametrize(
    ("size", "end", "dtype"), [(1 << 16, None, "uint16"), (1 << 16, 0, "uint16"), ((1 << 16) + 1, 7, "uint32")]
)
def test_tokens_are_as_small_as_the_vocabulary_allows_and_files_end_if_it_has_an_end(
    tmp_path, monkeypatch, size, end, dtype
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (text := tmp_path / "a.txt").write_text("x" * 1000)
    found = load_tokens(text, reads := Slow(size, end), 10**6)
    assert (found.train.dtype, found.heldout.dtype) == (dtype, dtype)
    both = [*found.train.tolist(), *found.heldout.tolist()]
    assert both == [120] * 1000 + [end] * (end is not None)
    reads.vocabulary = {"b": 97}
    load_tokens(text, reads, 10**6)
    assert len(list((tmp_path / "cache" / "anabranch" / "tokens").iterdir())) == 2, "another vocabulary, other tokens"


def test_text_is_cut_between_lines_as_far_as_they_are_short(tmp_path, monkeypatch):
    """Or words would be in two parts, and become other tokens."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("anabranch.workers.data.decoding.PIECE_BYTES", 10)
    (text := tmp_path / "a.txt").write_text("one\ntwo\nthree\nfour\n" + "x" * 25)
    load_tokens(text, reads := Slow(), 10**6)
    assert reads.given == ["one\ntwo\nthree\n", "four\nxxxxx" + "x" * 10, "x" * 10]


def test_who_makes_the_same_tokens_at_once_keeps_those_that_were_first(tmp_path, monkeypatch):
    """Others have them in memory."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (text := tmp_path / "a.txt").write_text("a few words " * 100)
    save, first = np.save, []

    def meanwhile(path, array):
        save(path, array)
        if not first:
            first.append(None)
            load_tokens(text, tokenizer(), 10**6)
            first.extend((tmp_path / "cache" / "anabranch" / "tokens").glob("*/meta.json"))
            first.append(first[1].stat().st_ino)

    monkeypatch.setattr(np, "save", meanwhile)
    assert load_tokens(text, tokenizer(), 10**6).train.size
    _, meta, number = first
    assert list((tmp_path / "cache" / "anabranch" / "tokens").iterdir()) == [meta.parent]
    assert meta.stat().st_ino == number


def test_tokens_that_were_written_and_are_not_there_are_an_error(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(tokens, "_kept", lambda place: None)
    (text := tmp_path / "a.txt").write_text("a few words " * 100)
    with pytest.raises(UsageError, match="cannot read the token cache after writing it: set XDG_CACHE_HOME"):
        load_tokens(text, tokenizer(), 10**6)
