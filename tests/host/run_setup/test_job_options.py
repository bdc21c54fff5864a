"""The job options of `up`, from the settings that they imply to the export of the best checkpoint."""

import json
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.errors import AnabranchError, SpecError
from anabranch.host.run_setup.job_options import JobOptions, changes
from anabranch.host.run_setup.remembered import Remembered
from anabranch.orchestrator.storage.stored_run import check_same
from anabranch.settings import load_spec
from tests.support.up import up
from tests.support.wait import PATIENCE_S, wait_until_sync
from tests.support.zygote import Forked


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.jsonl").write_text("{}")
    (tmp_path / "a.txt").write_text("the river runs " * 1000)


def cli(*words):
    return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False).stdout


def test_three_options_define_a_fine_tune_with_an_end():
    spec = JobOptions("owner/name", "a.jsonl", 16, prompt='1 + "ü"\n').settings(None, (), new=True)
    assert (spec.task.name, spec.data.epochs, spec.evaluation.prompt) == ("hf", 3, '1 + "ü"\n')
    assert spec.task.options == {
        "model": "owner/name",
        "data": "a.jsonl",
        "chat": True,
        "total_tokens": 0,
        "lora": True,
        "lora_r": 16,
        "lora_alpha": 32,
        "learning_rate": 2e-4,
    }
    assert spec.job.global_batch
    assert not JobOptions("owner/name", "a.jsonl").settings(None, (), new=False).job.global_batch
    assert "chat" not in JobOptions("owner/name", "a.txt").settings(None, (), new=True).task.options


def test_each_option_reaches_its_setting(tmp_path):
    words = (
        "--model=o/n",
        "--data=a.txt",
        "--lora=4",
        "--epochs=5",
        "--learning-rate=0.5",
        "--patience=6",
        "--prompt=7",
    )
    (tmp_path / "run.toml").write_text(cli("up", *words, "--print-config"))
    assert load_spec(tmp_path / "run.toml") == JobOptions("o/n", "a.txt", 4, 5, 0.5, 6, "7").settings(
        None, (), new=True
    )


def test_implied_values_override_nothing(tmp_path):
    (tmp_path / "run.toml").write_text("[task.options]\nlora_alpha = 7\n")
    spec = JobOptions("owner/name", "a.jsonl", 16).settings(tmp_path / "run.toml", ["data.epochs=none"], new=True)
    assert (spec.task.options["lora_alpha"], spec.data.epochs) == (7, None)


@pytest.mark.parametrize(
    ("job", "message"),
    [
        (JobOptions("owner/name"), "needs data to train on"),
        (JobOptions("owner/name", "data/typo.jsonl"), "--data data/typo.jsonl: no such file"),
        (JobOptions("typo", "a.jsonl"), "--model typo: no such file"),
        (JobOptions(lora=8), "--lora 8 needs a pretrained model"),
        (JobOptions(learning_rate=-1.0), "learning_rate = -1.0: expected above 0"),
        (JobOptions(epochs=2), "--epochs and --set data.epochs are the same setting"),
    ],
)
def test_mistakes_are_refused_before_anything_starts(job, message):
    with pytest.raises(AnabranchError, match=message):
        job.settings(None, ["data.epochs=1"], new=True)


def test_a_refusal_names_the_setting_that_was_given():
    stored = JobOptions("owner/name", "a.jsonl", 16).settings(None, (), new=True)
    with pytest.raises(SpecError, match=r"task\.options\.lora_r = 4 here, 16 in the run"):
        check_same("run", load_spec(overrides=["task.options.lora_r=4"]), stored)


@pytest.fixture
def worker():
    started = []

    def start(url):
        started.append(Forked([sys.executable, "-m", "anabranch", "worker", url], stdout=subprocess.DEVNULL))
        return started[-1]

    yield start
    for child in started:
        child.kill()
        child.wait()


@pytest.mark.release
@pytest.mark.processes
def test_a_job_ends_and_is_restored_with_a_lower_learning_rate(tmp_path, worker):
    folder = tmp_path / "job"
    with up(folder, "--data", "a.txt", "--epochs", "4", "--prompt", "the", "--set", "task.options.layers=1") as run:
        assert worker(run.url).wait(4 * PATIENCE_S) == 0
        assert run.child.wait(PATIENCE_S) == 0
        assert run.child.stdout.read().endswith("anabranch export job weights --best\n")
    listed = json.loads(cli("checkpoints", folder, "--json"))
    [best] = [one for one in listed if one["best"]]
    assert best["loss"] <= listed[-1]["loss"] < 5, "the final model is evaluated, and beats guessing"
    assert f"{best['loss']:.4f}  best" in cli("checkpoints", folder)
    assert "safetensors" in cli("export", folder, "weights", "--best", "--format", "safetensors")

    cli("restore", best["location"], folder, "--force")
    lower = "--epochs", "100000", "--set", "task.options.learning_rate=1e-5", "--set", "task.options.warmup_tokens=0"
    with up(folder, *lower) as run:
        worker(run.url)
        wait_until_sync(lambda: run.status().get("learning_rate") == 1e-5, "the given rate applies")
        cli("set", folder, "task.options.learning_rate=1e-6")
        wait_until_sync(lambda: run.status().get("learning_rate") == 1e-6, "the worker follows `set`")
        assert run.status()["samples"][0]["prompt"] == "the"
        assert run.end() == 0
    assert "ignored" not in run.log.read_text()
    with up(folder, *lower) as run:
        wait_until_sync(lambda: "(the run has 1e-06)" in run.log.read_text(), "the same command does not undo `set`")
        assert run.end() == 0


def test_a_restart_applies_only_what_was_typed(tmp_path, monkeypatch):
    starts = []

    async def keep_up(start):
        starts.append(start)

    monkeypatch.setattr("anabranch.cli.runs._keep_up", keep_up)
    job = "up", "--dir=run", "--model=o/n", "--data=a.jsonl", "--lora=8"
    (tmp_path / "run").mkdir()
    cli(*job)
    assert changes(tmp_path / "run", starts[-1].typed) == {}, "as in a folder of a release without the record"
    Remembered(tmp_path / "run").store_job({"data.epochs": 10, "task.options.learning_rate": 2e-5})
    cli(*job)
    assert changes(tmp_path / "run", starts[-1].typed) == {}
    assert (starts[-1].settings.data.epochs, starts[-1].settings.task.options["learning_rate"]) == (10, 2e-5)
    cli(*job, "--epochs=3")
    assert changes(tmp_path / "run", starts[-1].typed) == {"data.epochs": 3}
