"""`make bench` runs, in short, and its table is complete. Nothing is said about speed here."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks import __main__ as bench
from benchmarks.common.hosts import bits_per_s
from benchmarks.common.rows import Row, line, published, ratio
from benchmarks.speed import slow_links


@pytest.mark.release
@pytest.mark.parametrize("part", bench.PARTS)
@pytest.mark.usefixtures("warm")
def test_every_part_gives_its_rows(part: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "bench.json"
    bench.main(["--quick", "--only", part, "--out", str(out)])
    rows, said = json.loads(out.read_text()), capsys.readouterr().out
    assert rows
    for row in rows:
        assert {"name", "value", "unit", "target", "ratio_of", "ok"} <= row.keys()
        assert row["value"] >= 0
        assert (row["target"] is None) == (row["ok"] is None)
        assert row["name"] in said


@pytest.mark.usefixtures("warm")
def test_slow_links_compare_both_methods():
    [point] = slow_links.points([20e6], 32, 2, 5)
    assert point.decoupled > 0 < point.data_parallel


@pytest.mark.parametrize(
    ("lower", "higher"), [(0x9001, 0x8003), (0x8001, 0x9001), (0x8001, 0x90FF), (0xEDFF, 0xEEFF)]
)
def test_a_relay_keeps_the_order_in_which_gloo_sees_two_ports(lower, higher):
    def seen(port):
        return port.to_bytes(2, "little")

    assert max(map(seen, slow_links.ports_like(lower, higher))) < seen(higher)
    assert min(map(seen, slow_links.ports_like(higher, lower))) > seen(lower)


def test_what_falls_short_is_bold() -> None:
    short, kept = (ratio("a", value, "b", "", least=0.5) for value in (0.4, 0.5))
    assert (short.ok, kept.ok) == (False, True)
    assert "**0.4**" in line(short)
    assert "**" not in line(kept)
    assert Row("late", 20.0, "ms", 20.0, "most").ok


@pytest.mark.parametrize("name", ["bench", "peers"])
def test_the_manual_shows_the_stored_rows_with_their_commit(name: str) -> None:
    stored = json.loads((bench.RESULTS.parent / f"{name}.json").read_text())
    assert published(stored) in bench.PAGE.read_text()
    assert all(row["commit"] for row in stored)


def test_a_wrong_rate_is_named():
    with pytest.raises(ValueError, match="'fast': expected a rate such as 100mbit"):
        bits_per_s("fast")
