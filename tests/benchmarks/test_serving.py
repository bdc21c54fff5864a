"""`make serving-bench` runs, in short, and its rows are complete. Which policy is better is not said here."""

from __future__ import annotations

import json
import random
from itertools import pairwise
from pathlib import Path

import pytest

from benchmarks.serving import policies as serving
from benchmarks.serving.blocks import random_times

KEYS = {
    *("tier", "trace", "policy", "block", "violations_pct", "sync_violations_pct", "p50_ms", "p95_ms"),
    *("p99_ms", "tokens", "syncs_per_min", "bytes_per_min"),
}


@pytest.mark.release
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("warm")
def test_both_tiers_give_their_rows(tmp_path: Path) -> None:
    out = tmp_path / "serving.json"
    serving.main(["--quick", "--out", str(out)])
    rows = json.loads(out.read_text())
    assert {(row["tier"], row["policy"]): row["tokens"] > 0 for row in rows} == {
        (1, "no sync"): False,
        (1, "random"): True,
        (1, "workload-aware"): True,  # the first does not train, either
        (2, "no training"): False,
        (2, "no sync"): True,
        (2, "random"): True,
        (2, "workload-aware"): True,
    }
    for row in rows:
        assert row.keys() >= KEYS
        assert row["requests"] > 0 < row["p50_ms"] <= row["p95_ms"] <= row["p99_ms"]
    text = serving.table(rows)
    assert "| workload-aware |" in text
    serving.main(["--quick", "--out", str(out)])
    assert json.loads(out.read_text()) == rows, "what is there is not measured again"


def test_the_results_in_the_repository_are_those_of_the_document() -> None:
    rows = json.loads(serving.RESULTS.read_text())
    assert serving.table(rows) in serving.NOTES.read_text()


@pytest.mark.parametrize("count", [1, 3, 8])
def test_random_synchronizations_have_the_wanted_number_and_do_not_overlap(count: int) -> None:
    draws = [random_times(count, 40.0, random.Random(seed)) for seed in range(200)]
    for times in draws:
        assert len(times) == count
        assert all(later - earlier > 4.999 for earlier, later in pairwise([-5.0, *times, 40.0]))
    assert sum(map(sum, draws)) / (200 * count) == pytest.approx(17.5, abs=2)


def test_resampling_and_sign_flips() -> None:
    def rows(policy: str, late: list[float]) -> list[serving.Row]:
        same = {"policy": policy, "requests": 100, "syncs_per_min": 6.0}
        return [{**same, "block": n, "sync_violations_pct": value} for n, value in enumerate(late)]

    theirs = rows("random", [2.0, 3.0, 2.5, 4.0, 3.0, 2.0, 3.5, 2.5])
    found = serving.compare([*theirs, *rows("ours", [1.0, 1.5, 1.25, 2.0, 1.5, 1.0, 1.75, 1.25])], "ours", "random")
    assert found is not None
    assert (round(found.fewer_pct), round(found.low), round(found.high)) == (50, 50, 50)
    assert found.p == pytest.approx(2 / 2**8, abs=0.003)
    same = serving.compare([*theirs, *rows("ours", [2.5, 2.5, 3.0, 3.5, 3.5, 1.5, 3.0, 3.0])], "ours", "random")
    assert same is not None
    assert same.low < 0 < same.high
    often = [{**row, "syncs_per_min": 12.0} for row in rows("ours", [2.0, 3.0, 2.5, 4.0, 3.0, 2.0, 3.5, 2.5])]
    twice = serving.compare([*theirs, *often], "ours", "random")
    assert twice is not None
    assert round(twice.fewer_pct) == 50, "as much damage by twice as many"
    assert same.p > 0.5
