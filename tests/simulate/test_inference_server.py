"""The simulated inference server, and the schedule that knows what comes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.serving.readings import Reading
from anabranch.simulate.calibrate import best_times
from anabranch.simulate.fleet import Serves, _serve
from anabranch.simulate.inference_server import InferenceRequest, Server, Speed
from benchmarks.serving.policies import SPEEDS, TRACES, read_trace

SPEED = Speed(base_s=0.01, each_s=0.01, chunk=100, slots=2)


def firsts(server: Server) -> list[float]:
    return [round(took_s, 3) for _, took_s in server.first_token_s]


def test_one_request_alone() -> None:
    """A prompt of three chunks at 20 ms each."""
    server = Server(SPEED, [InferenceRequest(1.0, 300, 5)])
    server.advance(1.03)
    assert server.reading() == Reading(running=1)
    server.advance(9.0)
    assert firsts(server) == [0.06]
    answered = replace(Reading(0, requests=1), latency_s=server.first_token_s[0][1], spent_s=server.reading().spent_s)
    assert server.reading() == answered
    assert answered.spent_s == pytest.approx(0.16), "and five tokens more"


def test_those_that_come_together_share_and_the_third_waits() -> None:
    server = Server(SPEED, [InferenceRequest(0.0, 100, 9)] * 3)
    server.advance(0.1)
    assert (server.reading().running, server.reading().waiting) == (2, 1)
    server.advance(9.0)
    assert firsts(server) == [0.03, 0.03, pytest.approx(0.32, abs=0.005)]


def test_what_else_the_machine_does_slows_it_for_so_long() -> None:
    server = Server(SPEED, [InferenceRequest(0.0, 1000, 1), InferenceRequest(5.0, 1000, 1)], share=0.5)
    server.shares(until=0.2, share=0.5)
    server.advance(9.0)
    assert firsts(server) == [0.5, 0.4]


def test_a_worker_takes_of_its_machine_from_the_moment_on_when_it_moves_a_payload() -> None:
    """Half of ten steps are done by then, and the others take twice as long."""
    world: Any = SimpleNamespace(now=0.0)
    worker: Any = SimpleNamespace()
    _serve(world, worker, Serves([InferenceRequest(0.0, 1000, 1)], SPEED, moving=0.5))
    world.now = 0.1
    worker.moves(9.0)
    world.now = 1.0
    worker.load()
    assert firsts(worker.server) == [0.3]


def test_a_trace_begins_with_its_first_request(tmp_path: Path) -> None:
    (file := tmp_path / "trace.csv").write_text(
        "TIMESTAMP,ContextTokens,GeneratedTokens\n"
        "2023-11-16 18:17:03.9799600,4808,10\n2023-11-16 18:18:04.4799600,110,27\n"
    )
    assert read_trace(file) == [InferenceRequest(0.0, 4808, 10), InferenceRequest(60.5, 110, 27)]


def test_looking_changes_nothing() -> None:
    requests = read_trace(TRACES / "azure_llm_code_2023.csv")[:1500]
    often, once = (Server(SPEEDS["code"], requests) for _ in range(2))
    for second in range(900):
        often.advance(second / 2)
    once.advance(449.5)
    assert firsts(often) == pytest.approx(firsts(once), abs=0.002)


def test_the_published_schedule() -> None:
    """Eight synchronizations of 8 s in 600 s, with bursts of 30 s every 120 s."""

    def overlap(start: float) -> float:
        return sum(max(0.0, min(start + 8, burst + 30) - max(start, burst)) for burst in range(0, 600, 120))

    assert best_times(overlap, 8, 600.0) == [37.5, 112, 187.5, 270, 337.5, 412.5, 472, 562.5]


def test_a_schedule_without_room_is_shorter() -> None:
    assert len(best_times(lambda start: 0.0, 8, 60.0)) < 8
