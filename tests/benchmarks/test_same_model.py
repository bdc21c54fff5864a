"""The quick part of the comparison with runs alone. Each job fails it without the rule that it needs."""

import json
import zlib
from types import SimpleNamespace

import pytest
import torch

from anabranch.engines.optimizer.step_norm import StepNorm
from anabranch.merge.average import MergeRules
from benchmarks.quality.same_model import comparison, report, runs
from benchmarks.quality.same_model.__main__ import LOCKSTEP_RESULTS, PAGES, RESULTS
from benchmarks.quality.same_model.fine_tunings import RareClass
from benchmarks.quality.workloads import Folders


def result(loss, prediction=0.0):
    return comparison.Result({"training loss": loss}, torch.tensor([[prediction]]))


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        (result(1.05), []),
        (result(1.1), ["training loss"]),
        (result(0.9), ["training loss"]),
        (result(torch.nan), ["training loss"]),
        (result(1.0, prediction=0.1), ["distance"]),
    ],
)
def test_a_figure_may_be_neither_too_high_nor_too_low(run, expected):
    alone = [result(1 + offset, offset) for offset in (-0.02, -0.01, 0.0, 0.01, 0.02)]
    assert comparison.misses(comparison.figures_of(run, alone), comparison.tolerances_of(alone)) == expected


def test_the_page_shows_all_recorded_runs():
    records = json.loads(RESULTS.read_text())
    assert len(records) == len(runs.JOBS) * len(runs.FLEETS) * len(runs.SEEDS)
    assert all(table in PAGES[name].read_text() for name, table in report.tables(records).items())


def test_the_page_shows_the_runs_in_lockstep():
    records = json.loads(LOCKSTEP_RESULTS.read_text())
    assert all(table in PAGES[name].read_text() for name, table in report.lockstep_tables(records).items())


@pytest.mark.parametrize(("loss", "prediction", "share"), [(2.0, 0.0, 0.0), (1.95, 0.0, 0.5), (2.0, 0.2, 2.0)])
def test_the_tolerances_move_to_the_run_with_the_same_seed(loss, prediction, share):
    own = result(2.0)
    tolerances = comparison.centered_on(own, {"training loss": (0.9, 1.1), "distance": (0.0, 0.01)})
    figures = comparison.figures_of(result(loss, prediction), [own])
    assert comparison.used_share(figures, tolerances) == pytest.approx(share, abs=1e-5)


def misses_on_four_workers(job, alone):
    model, _ = runs.simulated(job, 11, runs.FLEETS["4"])
    return comparison.misses(comparison.figures_of(job.result(model), alone), comparison.tolerances_of(alone))


@pytest.mark.release
@pytest.mark.timeout(400)
def test_a_diffusion_adapter_fits_its_pictures_as_alone_unless_its_merges_lift(monkeypatch):
    job = runs.JOBS["diffusion"](Folders())
    alone = runs.alone(job)
    assert misses_on_four_workers(job, alone) == []
    for_job = MergeRules.for_job
    monkeypatch.setattr(MergeRules, "for_job", lambda rules, **_: for_job(rules, averaged=True, plain=False))
    assert "training loss" in misses_on_four_workers(job, alone)


class BagOfWords(RareClass):
    """The job with a rare class, on a model that needs no download."""

    learning_rate = 0.01
    max_norm = 0.3

    def tokenizer(self, text):
        return SimpleNamespace(input_ids=[zlib.crc32(word.encode()) for word in text.split()])

    def build(self):
        return torch.nn.Sequential(torch.nn.EmbeddingBag(len(self.vocabulary), 16), torch.nn.Linear(16, 2))

    def predict(self, model, examples):
        batch = self.collate(examples)
        return model(batch["input_ids"]), batch["labels"]


@pytest.mark.release
def test_a_rare_class_is_as_likely_as_alone_unless_each_part_is_clipped_by_itself(monkeypatch):
    job = BagOfWords(Folders())
    alone = runs.alone(job)
    assert misses_on_four_workers(job, alone) == []
    monkeypatch.setattr(StepNorm, "estimate", lambda _, norm, share, ratio: norm / ratio)
    assert "rare classes" in misses_on_four_workers(job, alone)
