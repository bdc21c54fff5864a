"""Datasets that a run hands out: windows of tokens, files, folders, map-style datasets."""

from __future__ import annotations

from copy import copy
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from anabranch.errors import UsageError
from anabranch.workers.data.datasets import MapStyle, TokenWindows, text_folder, token_file


def test_windows_do_not_overlap_and_cover_the_tokens() -> None:
    shards = TokenWindows(np.arange(103), 10, "ab" * 8)
    assert len(shards) == 9
    for epoch in range(5):
        rows = shards.windows(np.arange(len(shards)), epoch)
        assert rows.shape == (9, 11)
        np.testing.assert_array_equal(np.diff(rows, axis=1), 1)
        np.testing.assert_array_equal(rows[1:, 0], rows[:-1, -1])
        assert rows.max() < 103


def test_boundaries_move_from_epoch_to_epoch() -> None:
    shards = TokenWindows(np.arange(1003), 10, "ab" * 8)
    assert len({int(shards.windows(np.array([0]), epoch)[0, 0]) for epoch in range(20)}) > 5


def test_a_batch_predicts_each_token_from_those_before_it() -> None:
    batch = TokenWindows(np.arange(103), 10, "ab" * 8).batch(np.array([2, 5]), 0)
    assert batch.tokens == 20
    np.testing.assert_array_equal(batch.targets.numpy(), batch.inputs.numpy() + 1)


def test_a_batch_moves_with_both_its_halves() -> None:
    moved = TokenWindows(np.arange(103), 10, "ab" * 8).batch(np.array([2, 5]), 0).to(torch.device("meta"))
    assert (moved.inputs.device.type, moved.targets.device.type, moved.tokens) == ("meta", "meta", 20)


def test_too_few_tokens_say_how_many_are_needed() -> None:
    with pytest.raises(UsageError, match="20 tokens are too few for windows of 10: at least 21"):
        TokenWindows(np.arange(20), 10, "ab" * 8)


def test_a_token_file_is_mapped_not_read(tmp_path: Path) -> None:
    path = tmp_path / "tokens.bin"
    np.arange(5000, dtype="<u2").tofile(path)
    shards = token_file(path, 64)
    np.testing.assert_array_equal(
        shards.windows(np.array([0]), 0)[0], np.arange(65) + shards.windows(np.array([0]), 0)[0, 0]
    )
    assert shards.fingerprint == token_file(path, 64).fingerprint
    changed = np.arange(5000, dtype="<u2")
    changed[2500] += 1
    changed.tofile(path)
    assert shards.fingerprint != token_file(path, 64).fingerprint


def test_a_file_that_numpy_saved_holds_its_tokens_alone(tmp_path: Path) -> None:
    """Its header was read as sixty tokens, most of them beyond any vocabulary."""
    tokens = np.arange(5000, dtype=np.uint32)
    np.save(tmp_path / "tokens.npy", tokens)
    shards = token_file(str(tmp_path / "tokens.npy"), 64)
    offset = shards.windows(np.array([0]), 0)[0, 0]
    assert offset < 64
    np.testing.assert_array_equal(shards.windows(np.array([1]), 0)[0], tokens[64 + offset : 129 + offset])


@pytest.mark.parametrize("size", [0, 3])
def test_what_is_no_token_file_is_named(tmp_path: Path, size: int) -> None:
    path = tmp_path / "tokens.bin"
    path.write_bytes(b"x" * size)
    with pytest.raises(UsageError, match=r"tokens\.bin cannot be mapped|too few"):
        token_file(path, 64)
    with pytest.raises(UsageError, match=r"missing\.bin cannot be mapped"):
        token_file(tmp_path / "missing.bin", 64)


def test_a_folder_of_text(tmp_path: Path) -> None:
    for name in ("a", "b", "c"):
        (tmp_path / f"{name}.txt").write_text(name * 500)
    shards = text_folder(str(tmp_path), 32)
    assert len(shards) > 10
    assert shards.batch(np.array([0]), 0).inputs.shape == (1, 32)


def test_a_map_style_dataset() -> None:
    def collate(items: Any) -> int:
        return sum(items)

    shards = MapStyle([5, 6, 7], collate, "numbers")
    assert len(shards) == 3
    assert shards.batch(np.array([0, 2]), 0) == 12
    assert shards.fingerprint != MapStyle([5, 6, 7], collate, "others").fingerprint


def test_a_map_style_dataset_is_known_by_what_it_holds() -> None:
    def of(*rows: Any) -> str:
        return MapStyle(rows, list).fingerprint

    row = {"ids": torch.arange(3), "half": torch.ones(2, dtype=torch.bfloat16), "text": "a", "label": 1}
    assert of(row) == of(dict(reversed([(key, copy(value)) for key, value in row.items()])))
    assert len({of(row), of(row, row), of({**row, "label": 2}), of({**row, "ids": torch.arange(1, 4)}), of()}) == 5
    assert len({of([[1, 2], [3]]), of([[1], [2, 3]]), of([1, 2, 3]), of([[], [1, 2, 3]])}) == 4

    def ragged(last: int) -> str:
        return of({"ids": np.array([[0], [1, 1000 + last]], object)})

    assert ragged(2) == ragged(2) != ragged(3), "objects count by what they are, not by where"

    class Augmented(list[int]):
        def __getitem__(self, index: Any) -> Any:
            self.append(0)
            return len(self)

    with pytest.raises(
        UsageError, match="change from call to call; give it a name that is the same on every machine"
    ):
        MapStyle(Augmented([1]), list)
    with pytest.raises(UsageError, match="items hold a object, which cannot be compared; give it a name"):
        of(object())


def test_a_hugging_face_dataset(monkeypatch: pytest.MonkeyPatch) -> None:
    """A copy on another machine is the same: `datasets` gives each copy a fingerprint of its own."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    datasets: Any = import_module("datasets")  # after the environment is set; it is among the test dependencies

    def made(last: int) -> MapStyle[list[list[int]]]:
        rows = datasets.Dataset.from_dict({"input_ids": [[0, 1], [2, 3], [4, last]]})
        return MapStyle(rows, lambda items: [item["input_ids"] for item in items])

    assert made(5).batch(np.array([2, 0]), 0) == [[4, 5], [0, 1]]
    assert made(5).fingerprint == made(5).fingerprint
    assert made(5).fingerprint != made(6).fingerprint


def test_a_token_file_has_numbers_of_the_size_that_was_said(tmp_path: Path) -> None:
    path = tmp_path / "tokens.bin"
    np.arange(70_000, 70_400, dtype="<u4").tofile(path)
    found = token_file(path, 10, "uint32").windows(np.array([0]), 0)[0]
    np.testing.assert_array_equal(found, 70_000 + np.arange(11) + found[0] % 10)
    assert token_file(path, 10, "uint32").fingerprint != token_file(path, 10).fingerprint
