"""A run directory's checkpoints are found in every location that it has used."""

import shutil
from dataclasses import replace

import pytest

from anabranch.checkpoints.listing import best_checkpoint, list_checkpoints
from anabranch.checkpoints.reading import read_checkpoint
from anabranch.errors import CheckpointError
from anabranch.host.run_setup.remembered import Remembered
from anabranch.orchestrator.storage.checkpoints import Checkpoints, copy_run
from tests.support.checkpoints import LAYOUT, memory_url, snapshot, state, versions


async def write(where, tokens, loss=None):
    checkpoints, taken = Checkpoints(where, keep=3), snapshot(tokens)
    taken.manifest["tokens"] = tokens
    await checkpoints.write(taken)
    if loss is not None:
        await checkpoints.score(tokens, loss)


@pytest.mark.parametrize("remote", [False, True])
async def test_the_newest_and_the_best_are_found_after_two_moves(tmp_path, remote):
    folder, second, third = tmp_path / "run", memory_url() if remote else tmp_path / "second", tmp_path / "third"
    await write(folder / "checkpoints", 1, 3.0)
    for where, tokens, loss in ((second, 2, 1.0), (third, 3, 2.0)):
        Remembered(folder).store_checkpoints(str(where))
        await write(where, tokens, loss)
    await write(second, 99, 0.5)  # Another run has taken over this location.
    assert [one.tokens for one in list_checkpoints(folder)] == [1, 2, 3]
    assert (read_checkpoint(folder).tokens, best_checkpoint(folder).tokens) == (3, 2)
    Remembered(folder).store_checkpoints("")
    assert read_checkpoint(folder).tokens == 3, "the default location has only an old one"


async def test_a_location_that_is_gone_is_not_replaced_by_an_old_one(tmp_path):
    folder, disk = tmp_path / "run", tmp_path / "disk"
    await write(folder / "checkpoints", 1)
    Remembered(folder).store_checkpoints(str(disk))
    await write(disk, 2)
    shutil.rmtree(disk)
    for read in (read_checkpoint, list_checkpoints):
        with pytest.raises(CheckpointError, match=f"{disk}, which has none.*{folder}/checkpoints/0"):
            read(folder)


async def test_a_synchronizer_with_a_new_location_recovers_from_the_former_one(tmp_path):
    await write(tmp_path / "old", 5)
    Remembered(tmp_path / "run").store_checkpoints(str(tmp_path / "old"))
    assert (await Checkpoints(tmp_path / "new", 3, tmp_path / "run", "paper").newest()).tokens == 5
    assert await Checkpoints(tmp_path / "new", 3, tmp_path / "run", "another").newest() is None


async def test_a_ban_or_a_pause_makes_a_new_checkpoint(tmp_path):
    checkpoints, written = Checkpoints(tmp_path, 3), set()
    for change in ({}, {}, {"dropped": ["w"]}, {"paused": True}):
        now = replace(state(1), **change)
        written.add(await checkpoints.write(copy_run(now, LAYOUT, versions(1))))
    assert len(written) == 3
