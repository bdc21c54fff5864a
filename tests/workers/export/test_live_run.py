"""`export` on the directory of a running `up` writes the current model."""

from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

import anabranch
from anabranch.cli import app
from tests.support.training.sessions import tiny, train_step
from tests.support.up import up
from tests.support.wait import wait_until_sync


@pytest.mark.processes
def test_each_export_has_the_latest_merges(tmp_path):
    model = tiny()

    def merged(session, before):
        train_step(session, model)
        return session.tokens > before

    with up(tmp_path / "run", "--set=rounds.fragments=1") as running:
        for out in (tmp_path / "first", tmp_path / "second"):
            with anabranch.join(running.url, model) as session:
                wait_until_sync(partial(merged, session, session.tokens), "a merge")
            done = CliRunner().invoke(app, ["export", str(running.directory), str(out), "--format=safetensors"])
            assert done.exit_code == 0, done.exception
            torch.testing.assert_close(load_file(out / "model.safetensors"), dict(model.state_dict()))
