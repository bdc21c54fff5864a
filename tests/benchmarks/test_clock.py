"""The manual shows the recorded clock times, and the benchmark refuses what it cannot publish."""

import inspect
import json

import pytest

from benchmarks.clock import __main__ as clock
from benchmarks.clock import advice, other_jobs, overhead, paced, plan, short_steps, short_steps_script, tables
from benchmarks.common.hosts import bits_per_s


def row(method, link="", release="", share=1.0, **figures):
    return plan.Run(method, link, release=release, share=share)._asdict() | figures


def timed(*parts):
    workers = [dict(zip(tables.PARTS, parts, strict=True))] * 2
    return {"seconds": sum(parts), "workers": workers, "loss": 1.1, "inner_steps": 8}


ROWS = [
    row("alone", seconds=200.0, loss=1.0),
    row("limit", **timed(1, 99, 0)),
    row("shorter", share=0.6, loss=1.6),
    row("shorter", share=0.8, loss=1.2),
    *(row("launch", "20mbit", **timed(3, within, 10)) for within in (112, 110, 170)),
    row("launch", "20mbit", "abc", **timed(40, 150, 10)),
    row("ddp", "20mbit", seconds=1200.0, is_extrapolated=True),
    row("ddp", "1gbit", seconds=110.0, loss=1.01),
    row("ddp powersgd", "20mbit", seconds=150.0, loss=1.4),
]


def test_the_median_of_a_launched_job_is_compared_with_the_rows_of_its_own_link():
    assert tables.complete(ROWS).splitlines()[3:5] == [
        "| 20 Mbit/s | `launch` | 125 (123–183) | 1.10 | 1.44× |",
        "|  | DDP | 1,200, extrapolated | 1.01 | 0.17× |",
    ]


def test_a_whole_command_is_compared_with_the_whole_command_alone():
    alone = {"method": "alone", "seconds": 200, "command_s": 210, "loss": 3}
    launched = {"method": "default", "seconds": 100, "command_s": 140, "loss": 2.9}
    assert tables.from_laptop([alone, launched]).endswith("| 100 s (2.00×) | 140 s (1.50×) | 2.90 |")


def test_the_manual_shows_the_recorded_start_and_end_of_a_launch():
    assert overhead.table(json.loads(overhead.RESULTS.read_text())["runs"]) in overhead.PAGE.read_text()


def test_the_account_shows_both_releases_beside_the_limit():
    assert tables.account(ROWS).splitlines()[2:] == [
        "| the limit | 1.0 | 99.0 | 0.0 | 100.0 | 1.000 | – | – |",
        "| 20 Mbit/s, abc | 40.0 | 150.0 | 10.0 | 200.0 | 0.500 | 1.10 | 8 |",
        "| 20 Mbit/s, this release | 3.0 | 112.0 | 10.0 | 125.0 | 0.800 | 1.10 | 8 |",
    ]


def test_a_lower_loss_than_alone_earns_nothing():
    assert tables.at_equal_loss(ROWS, [row("launch", seconds=100.0, loss=0.5)]) == 2.0


def test_the_manual_shows_the_present_advice_and_the_recorded_paced_jobs():
    assert advice.table() in advice.PAGE.read_text()
    assert paced.table(json.loads(paced.RESULTS.read_text())) in clock.NOTES.read_text()


def test_the_manual_shows_a_whole_recorded_benchmark():
    rows = json.loads(clock.RESULTS.read_text())["rows"]
    assert tables.complete(rows) in (clock.ROOT / "docs/design/speed.md").read_text()
    from_laptop = json.loads(clock.LAPTOP_RESULTS.read_text())["rows"]
    assert tables.from_laptop(from_laptop) in (clock.ROOT / "docs/design/speed.md").read_text()
    assert tables.account(rows) in clock.NOTES.read_text()
    (earlier,) = {one["release"] for one in rows} - {""}
    planned = [run for run in plan.whole(earlier, clock.REPETITIONS) for _ in range(run.copies)]
    assert planned == [plan.Run(*(one[key] for key in plan.Run._fields)) for one in rows]


def test_missing_data_and_a_wrong_rate_are_named(tmp_path, capsys):
    with pytest.raises(SystemExit):
        clock.main([f"--data={tmp_path}"])
    assert "banking77_train.csv is missing" in capsys.readouterr().err
    with pytest.raises(ValueError, match="'fast': expected a rate such as 100mbit"):
        bits_per_s("fast")


def test_the_manual_shows_the_recorded_times_of_grpo_and_evaluation():
    rows = json.loads(other_jobs.RESULTS.read_text())
    assert other_jobs.table(rows) in (other_jobs.DOCS / "design/speed.md").read_text()
    assert [rows["evaluation"][run]["largest_difference"] for run in ("launched", "killed")] == [0, 0]


def test_the_script_with_short_steps_is_unchanged_and_has_the_size_of_a_small_detector():
    assert "anabranch" not in inspect.getsource(short_steps_script).lower()
    sizes = [parameter.numel() for parameter in short_steps_script.Model().parameters()]
    assert len(sizes) == 261
    assert sum(sizes) == pytest.approx(2.6e6, rel=0.01)


def test_short_steps_are_compared_with_the_run_alone_or_else_with_the_padding():
    two = {"seconds": 50.0, "before_s": 2.0, "after_s": 0.5, "interval": 12.0, "ddp_seconds": 500.0}
    measured = short_steps.report({"alone": {"seconds": 100.0}, "two": two}, 600)
    assert measured.splitlines()[-1] == "| two equal workers | 50.0 | 2.0 | 0.5 | 12.0 | 2.00× | 0.20× |"
    assert short_steps.report({"two": two}, 600).endswith("| 1.80× | 0.18× |")


def test_the_manual_shows_the_recorded_short_steps():
    results = json.loads(short_steps.RESULTS.read_text())
    assert short_steps.report(results["rows"], results["steps"]) in short_steps.PAGE.read_text()
