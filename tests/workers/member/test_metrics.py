"""A worker that Prometheus may ask."""

from __future__ import annotations

import asyncio
import socket
import urllib.request
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from anabranch.errors import UsageError
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import Load
from anabranch.workers.member.client import Client
from anabranch.workers.member.metrics import FIGURES, PREFIX, exposed
from anabranch.workers.member.registration import Identity
from anabranch.workers.member.synthetic import Pace
from benchmarks.common.ports import reserved_port
from tests.support.harness import bench, make_spec


async def test_it_says_what_it_does(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        worker, port = run.add("w", Pace(step_s=0.005)), reserved_port()
        with exposed(worker.client.figures, "127.0.0.1", port):
            await run.reach(1)
            address = f"http://127.0.0.1:{port}/metrics"
            text = await asyncio.to_thread(lambda: urllib.request.urlopen(address).read().decode())
    found = {s.name: s.value for family in text_string_to_metric_families(text) for s in family.samples}
    assert found[PREFIX + "joined"] == 1
    assert found[PREFIX + "steps_total"] > 0
    assert found.keys() == {PREFIX + name for name in FIGURES if name != "pressure_ratio"}


def test_it_says_what_it_measured_and_nothing_before_it_did(monkeypatch: pytest.MonkeyPatch, nobody: str) -> None:
    client = Client(RunUrl.parse(nobody), Identity("w"))
    monkeypatch.setattr("anabranch.workers.member.client.resident_bytes", lambda: 900)
    known = {"joined": 0.0, "training_seconds_total": 0.0, "resting_seconds_total": 0.0, "sent_bytes_total": 0}
    assert client.figures() == {**dict.fromkeys(FIGURES), **known, "memory_bytes": 900}
    client.vitals.step_s, client.vitals.loss, client.vitals.load = 0.5, 2.5, Load(pressure=0.25)
    client.vitals.train_s, client.vitals.rest_s = 7.0, 3.0
    life: Any = SimpleNamespace(ledger=SimpleNamespace(steps=14, processed=1400))
    client.current, client._lasting.bytes_sent = life, 800
    client.joined.set()
    assert client.figures() == {
        "joined": 1.0,
        "steps_total": 14,
        "tokens_trained_total": 1400,
        "step_seconds": 0.5,
        "loss": 2.5,
        "training_seconds_total": 7.0,
        "resting_seconds_total": 3.0,
        "sent_bytes_total": 800,
        "memory_bytes": 900,
        "pressure_ratio": 0.25,
    }
    client._lasting.stop("over")
    assert client.figures()["joined"] == 0.0


def test_a_taken_port_is_named() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(UsageError, match=r"--metrics-port \d+ on 127\.0\.0\.1: Address already in use"),
        exposed(dict, "127.0.0.1", taken.getsockname()[1]),
    ):
        pass
