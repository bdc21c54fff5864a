"""`benchmarks.quality`: its comparisons are fair, it resumes, and the manual shows its results."""

import argparse
import gzip
import json
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.common import provenance
from benchmarks.common.tables import rewrite
from benchmarks.quality import results, workloads
from benchmarks.quality.__main__ import NOTES, RESULTS, parse_trial
from benchmarks.quality.definition import Trial
from benchmarks.quality.studies import PUBLISHED, STUDIES, UNEQUAL
from benchmarks.quality.tables import Comparison, Row, Staleness
from benchmarks.quality.trials import measure
from benchmarks.quality.workloads import WORKLOADS, Folders

SHORT = Trial("gpt-small", steps=16)


@pytest.fixture(autouse=True)
def few_heldout_windows(monkeypatch):
    monkeypatch.setattr(workloads.ByteGPT, "windows", 32)


def short(**changes):
    return measure(replace(SHORT, **changes), Folders())


@pytest.mark.slow
def test_one_worker_without_rounding_or_spectral_rule_equals_the_plain_loop():
    exact = {
        "merge.matrix": "radial",
        "workers.codec": "fp32",
        "workers.broadcast": "fp32",
        "workers.rebase_above": 0,
    }
    alone = short(method="sync")["loss"]
    assert short(settings=exact)["loss"] == pytest.approx(alone, abs=0.01)
    assert short(method="fedavg")["loss"] == alone < short(method="untrained")["loss"] - 0.5


@pytest.mark.slow
def test_a_run_and_its_baseline_train_on_equally_many_tokens():
    assert short(speeds=UNEQUAL)["tokens"] == short(speeds=UNEQUAL, method="sync")["tokens"] == 2 * 16 * 64


@pytest.mark.slow
def test_the_seed_alone_decides_the_result():
    first, again, other = (short(speeds=(1, 1), jitter=0.1, seed=seed)["loss"] for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.slow
def test_a_worker_that_poisons_shared_data_is_quarantined():
    assert short(speeds=(1,) * 4, steps=64, attack="sign", attackers=1)["quarantines"] == 1


def test_each_site_gets_only_its_classes(tmp_path):
    workload = WORKLOADS["cnn-two-classes"](Folders(fashion_mnist=tmp_path))
    contents = bytes(16 + 10 * 28 * 28), bytes(8) + np.arange(10, dtype=np.uint8).tobytes()
    for path, content in zip(workload.files, contents * 2, strict=True):
        path.write_bytes(gzip.compress(content))
    examples = workload.examples(0, 3)
    assert {next(examples)[1] for _ in range(10)} == {3, 8}


def test_only_missing_trials_are_run(tmp_path):
    path, trials = tmp_path / "results.jsonl", [replace(SHORT, method="untrained", seed=seed) for seed in (1, 2)]
    results.complete(trials[:1], path, Folders(), 1)
    results.complete(trials * 2, path, Folders(), 1)
    assert [json.loads(line)["trial"]["seed"] for line in path.read_text().splitlines()] == [1, 2]
    path.write_text(path.read_text()[:-20])
    with pytest.raises(SystemExit, match="line 2 is not a trial's record"):
        results.read(path)


def test_a_record_from_other_code_is_replaced(tmp_path):
    path, trial = tmp_path / "results.jsonl", replace(SHORT, method="untrained")
    path.write_text(json.dumps({"trial": json.loads(trial.key), "loss": 0, "code": "other"}) + "\n")
    results.complete([trial], path, Folders(), 1)
    [record] = map(json.loads, path.read_text().splitlines())
    assert (record["code"], record["loss"] > 0) == (provenance.code_digest(), True)


def test_only_a_change_of_the_program_changes_its_digest(tmp_path):
    def digest(text):
        (file := tmp_path / "module.py").write_text(text)
        return provenance.digest([file])

    assert digest('"""Old."""\nRATE = 1') == digest('"""New."""\n\nRATE = (1)  # why') != digest("RATE = 2")


def test_stale_updates_are_valued_by_their_share_of_the_benefit():
    study = Staleness(Trial(speeds=(1, 1)), Trial(), {4: Trial(transfer_steps=(0, 32))}, [1])
    assert last_row(study, [1.8, 2.0, 1.95]) == "| 4 | 2.50 | 25 |"


def test_missing_data_is_reported_before_any_trial(tmp_path):
    with pytest.raises(SystemExit, match=r"banking77_train\.csv.*--data"):
        results.complete([SHORT, Trial("banking")], tmp_path / "results.jsonl", Folders(tmp_path), 1)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("text", ['{"workload": "nope"}', '{"nope": 1}', '{"settings": {"merge.matrix": "nope"}}'])
def test_a_wrong_trial_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="nope"):
        parse_trial(text)


def last_row(study, losses):
    records = {
        trial.key: {"loss": loss, "accuracy": 50.0, "H": 8, "quarantines": 1}
        for trial, loss in zip(study.trials(), losses, strict=True)
    }
    return study.table(records).splitlines()[-1]


@pytest.mark.slow
def test_one_worker_of_a_job_without_rounding_or_spectral_rule_equals_the_recipe_alone():
    exact = {
        "merge.matrix": "radial",
        "workers.codec": "fp32",
        "workers.broadcast": "fp32",
        "workers.rebase_above": 0,
    }
    shared = short(method="job", settings=exact)
    assert (shared["loss"], shared["passes"]) == (pytest.approx(short(method="alone")["loss"], abs=0.01), 1)


def test_each_baseline_uses_its_best_rate():
    records = results.read(RESULTS)
    losses = [records[trial.key]["loss"] for trial in STUDIES["rates"].trials()]
    assert all(losses[middle] == min(losses[middle - 1 : middle + 2]) for middle in range(1, len(losses), 3))


def test_differences_are_paired_by_seed():
    study = Comparison({"a": Row(Trial(method="sync")), "b": Row(Trial(), "a")}, [1, 2])
    assert last_row(study, [1.0, 1.01, 2.0, 2.06]) == "| b | 1.535 | 50.0 | a | 2.00 ± 12.71 | 8 | 2 |"


def test_a_table_replaces_only_its_own_block(tmp_path):
    (page := tmp_path / "page.md").write_text("Text\n")
    for name, text in (("a", "old"), ("b", "other"), ("a", "new")):
        rewrite(page, text, name)
    assert [line for line in page.read_text().splitlines() if line.isalpha()] == ["Text", "new", "other"]


@pytest.mark.parametrize("name", PUBLISHED)
def test_the_manual_shows_the_recorded_results(name):
    study, records = STUDIES[name], results.read(RESULTS)
    block = NOTES.read_text().partition(f"<!-- {name}: begin -->\n")[2]
    assert block.startswith(f"{study.table(records)}\n")
