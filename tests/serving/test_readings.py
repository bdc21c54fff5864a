"""What inference servers say in their own formats, and what is made of it."""

from __future__ import annotations

from pathlib import Path

import pytest

from anabranch.errors import UsageError
from anabranch.serving.observer import Disks, LinkUtilization
from anabranch.serving.pressure import RECENT_S, Pressure
from anabranch.serving.readings import PRESETS, Reading, names_of, read
from tests.support.samples import VLLM


def test_vllm() -> None:
    found = read(VLLM, PRESETS["vllm"], 1.0)
    assert found == Reading(running=12, waiting=3, cache=0.5, requests=100, late=10, latency_s=42, spent_s=700)


@pytest.mark.parametrize(("objective_s", "late"), [(0.5, 30), (0.6, 10), (1.0, 10), (2.0, 0)])
def test_an_objective_between_two_buckets_counts_from_the_next(objective_s: float, late: int) -> None:
    assert read(VLLM, PRESETS["vllm"], objective_s).late == late


def test_the_other_servers() -> None:
    sglang = "sglang:num_running_reqs 2.0\nsglang:num_queue_reqs 1.0\nsglang:token_usage 0.28\n"
    assert read(sglang, PRESETS["sglang"], 1.0) == Reading(2, 1, 0.28)
    assert read("tgi_batch_current_size 5\ntgi_queue_size 7\n", PRESETS["tgi"], 1.0) == Reading(5, 7)


def test_what_is_said_by_priority_counts_once() -> None:
    """As SGLang writes it with --enable-priority-scheduling, here of two ranks."""
    lines = [
        f'sglang:{name}{{dp_rank="{rank}",model_name="m",priority="{priority}"}} {count}'
        for name in ("num_running_reqs", "num_queue_reqs")
        for rank in (0, 1)
        for priority, count in (("", 5), (0, 2), (1, 3))
    ]
    assert read("\n".join(lines) + "\n", PRESETS["sglang"], 1.0) == Reading(10, 10)


def test_older_names_are_known() -> None:
    text = "vllm:num_requests_running 1.0\nvllm:gpu_cache_usage_perc 0.9\n"
    assert read(text, PRESETS["vllm"], 1.0).cache == 0.9


def test_names_of_ones_own(tmp_path: Path) -> None:
    file = tmp_path / "names.toml"
    file.write_text('running = ["my_requests"]\nslots = 4\n')
    names = names_of(str(file))
    assert (read("my_requests 3\n", names, 1.0).running, names.slots) == (3, 4)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (None, "neither one of vllm, sglang, tgi nor a file that can be read"),
        ("running = 1", "running = 1: input should be a valid list"),
        ("waiting = []", "running"),
        ("running = [", "not valid TOML"),
        ('running = ["a"]\nslot = 4', "unknown key; allowed here: cache, duration, latency, running, slots, waiting"),
    ],
)
def test_bad_names_are_refused_with_what_is_allowed(tmp_path: Path, content: str | None, says: str) -> None:
    file = tmp_path / "names.toml"
    if content is not None:
        file.write_text(content)
    with pytest.raises(UsageError) as caught:
        names_of(str(file))
    assert says in str(caught.value)


@pytest.mark.parametrize("text", ["", "other 1\n", "<html>"])
def test_a_page_that_is_not_the_servers_is_no_reading(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        read(text, PRESETS["vllm"], 1.0)


# --- pressure ---------------------------------------------------------------------------------------------


def test_any_signal_alone_can_be_full_pressure() -> None:
    calm = Reading(0)
    for reading, others in ((Reading(16), ()), (Reading(0, 16), ()), (Reading(0, 0, 1.0), ()), (calm, (0.0, 1.0))):
        assert Pressure(16).take(reading, 0.0, others).pressure == 1.0
    assert Pressure(16).take(calm, 0.0, (0.0,)).pressure == 0.0
    assert Pressure(16).take(Reading(8, 0, 0.5), 0.0).pressure == 0.75


def test_after_late_answers_what_is_there_counts_more() -> None:
    pressure = Pressure(16)
    assert pressure.take(Reading(1, requests=100, late=50), 0.0).pressure == 1 / 16, "that was before we looked"
    load = pressure.take(Reading(1, requests=110, late=55, latency_s=3.0), 1.0)
    assert load.pressure == pytest.approx(1 / 4)
    assert (load.requests, load.late, load.latency_s) == (10, 5, 3.0)
    assert pressure.take(Reading(0, requests=110, late=55), 2.0).pressure == 0.0, "nothing that could be hurt"
    assert pressure.take(Reading(1, requests=110, late=55), 3.0 + RECENT_S).pressure == 1 / 16


def test_requests_that_no_gauge_has_seen_count() -> None:
    """80 of 0.1 s in two seconds: 4 at a time."""
    pressure = Pressure(16)
    pressure.take(Reading(0, requests=100, spent_s=50.0), 0.0)
    assert pressure.take(Reading(0, requests=180, spent_s=58.0), 2.0).pressure == pytest.approx(4 / 16)
    assert pressure.take(Reading(8, requests=181, spent_s=88.0), 4.0).pressure == 8 / 16, "a long one is in the gauge"


def test_what_a_machine_always_does_is_no_pressure() -> None:
    assert Pressure(16).take(Reading(0), 0.0, (0.05, 0.1)).pressure == 0.0
    assert Pressure(16).take(Reading(0), 0.0, (0.05, 0.55)).pressure == pytest.approx(0.5)


def test_a_server_that_starts_again_takes_nothing_back() -> None:
    pressure = Pressure(16)
    pressure.take(Reading(0, requests=100, late=50, latency_s=9.0), 0.0)
    pressure.take(Reading(0, requests=120, late=52, latency_s=10.0), 1.0)
    load = pressure.take(Reading(0, requests=3, late=1, latency_s=0.5), 2.0)
    assert (load.requests, load.late) == (20, 2)
    assert pressure.take(Reading(0, requests=5, late=1, latency_s=0.7), 3.0).requests == 22


# --- the machine ------------------------------------------------------------------------------------------


def test_disks_that_are_waited_for(tmp_path: Path) -> None:
    file, disks = tmp_path / "io", Disks(tmp_path / "io")
    found = []
    for second, (some, full) in enumerate(((7_000_000, 1), (7_250_000, 1), (9_250_000, 1))):
        file.write_text(
            f"some avg10=12.50 avg60=3.00 avg300=0.00 total={some}\n"
            f"full avg10=1.00 avg60=0.00 avg300=0.00 total={full}\n"
        )
        found.append(disks.share(float(second)))
    assert found == [0.0, 0.25, 1.0]
    assert Disks(tmp_path / "missing").share(0.0) == 0.0


def test_the_fullest_line_counts(tmp_path: Path) -> None:
    def moved(name: str, speed: str, received: int, sent: int) -> None:
        statistics = tmp_path / name / "statistics"
        statistics.mkdir(parents=True, exist_ok=True)
        (tmp_path / name / "speed").write_text(speed)
        (statistics / "rx_bytes").write_text(str(received))
        (statistics / "tx_bytes").write_text(str(sent))

    lines = LinkUtilization(tmp_path)
    for second, (received, sent) in enumerate(((0, 0), (25_000_000, 50_000_000))):
        moved("eth0", "1000", received, sent)
        moved("lo", "-1", 10**12 * second, 10**12 * second)
        share = lines.share(float(second))
    assert share == 0.4
