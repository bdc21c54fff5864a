"""Each tracker as it works without its own server: what was written is read back, also after a resume."""

from __future__ import annotations

import asyncio
import json
import math
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import ANY, Mock, call

import pytest

from anabranch.errors import UsageError
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.reporting import trackers
from anabranch.orchestrator.reporting.trackers import SINKS, fill, parse_sink
from tests.support.core.bench import Bench
from tests.support.wait import PATIENCE_S, wait_until

ROOT = Path(__file__).parents[3]
NAME = "loss/heldout"


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize("kind", SINKS)
def test_a_resumed_run_goes_on_in_the_same_place(kind: str, tmp_path: Path) -> None:
    offline = {
        "WANDB_MODE": "offline",
        "TRACKIO_DIR": str(tmp_path),
        "MLFLOW_TRACKING_URI": tmp_path.as_uri(),
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "PYTHONPATH": str(ROOT),
        "HOME": str(tmp_path),
    }
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.tracked", kind],
        cwd=tmp_path,
        env={**os.environ, **offline},
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stderr.splitlines()[-1]) == [[100, 3.5], [200, 3.0], [300, 2.5]]


TOLD: dict[str, list[Any]] = {  # each library's words for one loss of the run `mine`, which may go on another day
    "tensorboardX": [
        call.SummaryWriter("here/mine-17", filename_suffix=ANY),
        call.SummaryWriter().add_scalar(NAME, 3.5, 100),
        call.SummaryWriter().flush(),
        call.SummaryWriter().close(),
    ],
    "wandb": [
        call.init(project="here", name="mine", id="mine-17", resume="allow"),
        call.init().define_metric("tokens"),
        call.init().define_metric("*", step_metric="tokens"),
        call.init().log({"tokens": 100, NAME: 3.5}),
        call.init().finish(),
    ],
    "trackio": [
        call.init(project="here", name="mine-17", resume="allow", auto_log_cpu=False, auto_log_gpu=False),
        call.init().log({NAME: 3.5}, step=100),
        call.init().finish(),
    ],
}


@pytest.mark.parametrize("package", TOLD)
def test_a_tracker_is_told_what_and_where(package: str, monkeypatch: pytest.MonkeyPatch) -> None:
    library = Mock()
    monkeypatch.setitem(sys.modules, package, library)
    sink = SINKS["tensorboard" if package == "tensorboardX" else package]("here", "mine", "mine-17")
    sink.log(100, {NAME: 3.5})
    sink.close()
    assert library.mock_calls == TOLD[package]


@pytest.mark.parametrize("before", [True, False])
def test_a_run_of_mlflow_is_found_again(before: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    library, client = Mock(), Mock()
    library.MlflowClient.return_value = client
    client.get_experiment_by_name.return_value = Mock(experiment_id="7") if before else None
    client.create_experiment.return_value = "8"
    client.search_runs.return_value = [Mock(info=Mock(run_id="old"))] if before else []
    client.create_run.return_value = Mock(info=Mock(run_id="new"))
    library.entities.Metric = lambda *said: said
    monkeypatch.setitem(sys.modules, "mlflow", library)
    sink = SINKS["mlflow"]("here", "mine", "mine-17")
    sink.log(100, {NAME: 3.5})
    sink.close()
    run, looked = ("old", "7") if before else ("new", "8")
    client.search_runs.assert_called_once_with([looked], "tags.anabranch = 'mine-17'", max_results=1)
    assert client.create_run.mock_calls == (
        [] if before else [call("8", run_name="mine", tags={"anabranch": "mine-17"})]
    )
    client.log_batch.assert_called_once_with(run, metrics=[(NAME, 3.5, ANY, 100)])
    client.set_terminated.assert_called_once_with(run)


@pytest.mark.parametrize("text", ["", "tensorboard", "tensorboard:", "neptune:x"])
def test_what_is_no_sink_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="KIND is one of tensorboard, wandb, trackio, mlflow"):
        parse_sink(text)


@pytest.mark.parametrize(("kind", "package"), [("tensorboard", "tensorboardX"), ("mlflow", "mlflow")])
def test_a_tracker_that_is_not_installed_is_named_at_once(
    kind: str, package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(UsageError, match=f"--sink {kind}:x: this needs the package {package}: pip install {package}"):
        parse_sink(f"{kind}:x")


class Told:
    """A tracker that fails at first."""

    points: list[tuple[int, dict[str, float]]]

    def __init__(self, where: str, name: str, identity: str) -> None:
        self.identity = identity
        self.points, self.failures, self.closed = [], 1, False
        made.append(self)

    def log(self, tokens: int, figures: dict[str, float]) -> None:
        if self.failures:
            self.failures -= 1
            raise ConnectionError("no such host")
        self.points.append((tokens, figures))

    def close(self) -> None:
        self.closed = True


made: list[Told] = []


async def test_the_leader_writes_each_loss_once_at_its_place(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(trackers, "EVERY_S", 0.001)
    monkeypatch.setitem(SINKS, "told", Told)
    shown: dict[str, Any] = {"run": "mine", "leader": False, "began": None}
    filling = asyncio.create_task(fill("told", "x", lambda: shown), name="sink")
    picture = view(Bench().state, 0.0)
    shown |= {**picture, "run": "mine", "tokens": 500, "heldout": [[400, 4.0]], "pace": {}, "began": 17.25}
    shown |= {"leader": True, "loss": None}
    await wait_until(lambda: made and made[0].points, "it is written")
    shown |= {"tokens": 700, "heldout": [[400, 4.0], [600, 3.0]]}
    await wait_until(lambda: made[0].points[-1][0] == 700, "and goes on")
    filling.cancel()
    await asyncio.gather(filling, return_exceptions=True)
    [told] = made
    assert told.closed
    assert told.identity == "mine-17"
    assert [(tokens, figures) for tokens, figures in told.points if NAME in figures] == [(600, {NAME: 3.0})]
    assert caplog.text.count("no such host; training continues") == 1
    made.clear()


@pytest.mark.parametrize(("epoch", "before"), [(1, [call(0, {NAME: 5.5})]), (2, [])])
def test_a_loss_is_written_though_the_run_went_on_while_it_was_measured(
    epoch: int, before: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    sink = Mock()
    monkeypatch.setitem(SINKS, "told", lambda *_: sink)
    shown: dict[str, Any] = {**view(Bench().state, 0.0), "run": "mine", "pace": {}, "began": 17.25, "epoch": epoch}
    shown["loss"] = None
    filling = trackers._Filling("told", "x")
    filling.write({**shown, "tokens": 500, "heldout": [[0, 5.5]]})
    filling.write({**shown, "tokens": 900, "heldout": [[0, 5.5], [400, 4.0]]})
    filling.write({**shown, "tokens": 800, "heldout": [[0, 5.5], [400, 4.0]]})  # it went back to a copy
    losses = [told for told in sink.log.mock_calls if NAME in told.args[1]]
    assert losses == [*before, call(400, {NAME: 4.0})]
    assert [told.args[0] for told in sink.log.mock_calls if told not in losses] == [500, 900, 900]


def test_figures_are_those_of_the_picture() -> None:
    shown = {
        "live": 3,
        "participating": 2,
        "goodput": 0.75,
        "bytes_sent": 900,
        "pace": {"merged_per_s": 10.0, "trained_per_s": float("inf"), "rounds_per_min": None},
        "loss": 3.0,
    }
    assert trackers._figures(shown) == {
        "loss/workers": 3.0,
        "speed/tokens_merged_per_s": 10.0,
        "fleet/live": 3.0,
        "fleet/participating": 2.0,
        "fleet/goodput": 0.75,
        "fleet/sent_bytes": 900.0,
    }
    shown |= {"loss": None, "pace": {"merged_per_s": math.nan, "trained_per_s": 20.0, "rounds_per_min": 30.0}}
    assert trackers._figures(shown) == {
        "speed/tokens_trained_per_s": 20.0,
        "speed/rounds_per_min": 30.0,
        "fleet/live": 3.0,
        "fleet/participating": 2.0,
        "fleet/goodput": 0.75,
        "fleet/sent_bytes": 900.0,
    }
