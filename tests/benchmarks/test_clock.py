"""The manual shows the recorded clock times, and the benchmark refuses what it cannot publish."""

import json

import pytest

from benchmarks.clock import __main__ as clock
from benchmarks.clock import advice, other_jobs, paced, runs, tables
from benchmarks.common.hosts import bits_per_s

WHERE = {"job": "lora", "fleet": "two equal", "link": "20mbit"}
ROWS = [
    {"job": "lora", "method": "alone", "seconds": 200.0, "loss": 1.0},
    {"job": "lora", "method": "limit", "seconds": 100.0, "loss": 1.5},
    {"job": "lora", "method": "shorter", "share": 0.6, "loss": 1.6},
    {"job": "lora", "method": "shorter", "share": 0.8, "loss": 1.2},
    {**WHERE, "method": "launch", "seconds": 125.0, "loss": 1.1, "estimated_speedup": 1.7},
    {**WHERE, "method": "ddp", "seconds": 1200.0, "loss": 1.01},
    {**WHERE, "method": "ddp bf16", "seconds": 600.0},
    {**WHERE, "method": "ddp powersgd", "seconds": 150.0, "loss": 1.4},
    {**WHERE, "link": "1gbit", "method": "ddp powersgd", "seconds": 101.0},
]


def test_a_launched_job_is_compared_with_the_rows_of_its_own_link():
    expected = "| LoRA, two equal, 20 Mbit/s | 125 | 1,200 | 600 | 150 | 0.80 | 1.60 | 1.70 | 1.10 | – | 1.44× | – |"
    assert tables.complete(ROWS).splitlines()[-1] == expected
    assert tables.headline(ROWS).splitlines()[-1] == "| LoRA, 20 Mbit/s | 1.44× | 0.17× | 0.93× |"


def test_a_lower_loss_than_alone_earns_nothing():
    assert tables.at_equal_loss(ROWS, {"job": "lora", "seconds": 100.0, "loss": 0.5}) == 2.0


def test_the_manual_shows_the_present_advice_and_the_recorded_paced_jobs():
    assert advice.table() in advice.PAGE.read_text()
    assert paced.table(json.loads(paced.RESULTS.read_text())) in (clock.ROOT / "docs/speed.md").read_text()


def test_the_manual_shows_a_whole_recorded_benchmark(monkeypatch):
    rows = json.loads(clock.RESULTS.read_text())["rows"]
    assert tables.complete(rows) in (clock.ROOT / "docs/speed.md").read_text()
    assert tables.headline(rows) in (clock.ROOT / "README.md").read_text()
    monkeypatch.setattr(runs, "alone", lambda _, jobs, method: jobs)
    monkeypatch.setattr(runs, "shorter", lambda _, jobs: jobs * len(runs.SHORTER))
    monkeypatch.setattr(runs, "launch", lambda *run: [run])
    monkeypatch.setattr(runs, "ddp", lambda *run: run[-1])
    assert len(rows) == len(list(clock.measure(None, *clock.CHOICES.values())))


def test_missing_data_and_a_wrong_rate_are_named(tmp_path, capsys):
    with pytest.raises(SystemExit):
        clock.main([f"--data={tmp_path}"])
    assert "banking77_train.csv is missing" in capsys.readouterr().err
    with pytest.raises(ValueError, match="'fast': expected a rate such as 100mbit"):
        bits_per_s("fast")


def test_the_manual_shows_the_recorded_times_of_grpo_and_evaluation():
    rows = json.loads(other_jobs.RESULTS.read_text())
    assert other_jobs.table(rows) in (other_jobs.DOCS / "speed.md").read_text()
    assert [rows["evaluation"][run]["largest_difference"] for run in ("launched", "killed")] == [0, 0]
