"""The best checkpoint is kept, listed and found again."""

import pytest
from typer.testing import CliRunner

from anabranch.checkpoints.listing import EVALUATION, best_checkpoint, list_checkpoints
from anabranch.checkpoints.reading import read_checkpoint
from anabranch.cli import app
from anabranch.errors import CheckpointError
from anabranch.orchestrator.storage.checkpoints import Checkpoints
from tests.support.checkpoints import memory_url, save, snapshot, write_bytes


@pytest.mark.parametrize("remote", [False, True])
async def test_the_best_checkpoint_outlives_pruning_and_restarts(tmp_path, remote):
    where = memory_url() if remote else tmp_path
    for number, loss in enumerate([3.0, 1.0, 2.0, 2.5, 2.75]):
        checkpoints, taken = Checkpoints(where, keep=2), snapshot(number)
        taken.manifest["tokens"] = 100 * number
        await checkpoints.write(taken)
        await checkpoints.score(100 * number, loss)
    assert [one[2:5] for one in list_checkpoints(where)] == [(100, 1.0, True), (300, 2.5, False), (400, 2.75, False)]
    assert checkpoints.listed == list_checkpoints(where)
    assert read_checkpoint(best_checkpoint(where).location).tokens == 100
    assert read_checkpoint(where).tokens == 400


async def test_a_score_without_a_loss_ranks_and_is_not_shown_as_a_loss(tmp_path):
    checkpoints = Checkpoints(tmp_path, keep=1)
    for number, scores in enumerate([[-50.0], [-60.0, -10.0], [-55.0]]):
        taken = snapshot(number)
        taken.manifest["tokens"] = number
        await checkpoints.write(taken)
        for score in scores:  # Two evaluations may share a checkpoint.
            await checkpoints.score(number, None, score)
    assert [one[2:] for one in list_checkpoints(tmp_path)] == [(1, None, True, -60.0), (2, None, False, -55.0)]
    assert best_checkpoint(tmp_path).result == "score -60.0000 (lower is better)"
    table = CliRunner().invoke(app, ["checkpoints", str(tmp_path)]).output.splitlines()
    assert table[1].split()[1:] == ["1", "-", "-60.0000", "best"]


@pytest.mark.parametrize(
    "data",
    [b'{"heldout_loss": null}', b"", b"\xff", b"[]", b"{}", b'{"heldout_loss": NaN}', b'{"heldout_loss": "1"}'],
)
async def test_a_damaged_loss_is_named_and_the_checkpoint_stays_usable(tmp_path, caplog, data):
    location = await save(tmp_path, 1)
    write_bytes(location, EVALUATION, data)
    with pytest.raises(CheckpointError, match="no checkpoint has a held-out loss; leave out --best"):
        best_checkpoint(tmp_path)
    assert f"{location}: {EVALUATION} is ignored" in caplog.text
    assert read_checkpoint(tmp_path).location == location
