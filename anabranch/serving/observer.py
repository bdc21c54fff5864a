"""Polling of inference server metrics, and on Linux of link and disk load, in the worker's I/O thread."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import aiohttp

from anabranch._util.values import unquoted
from anabranch.queue.protocol.messages import Load
from anabranch.serving.pressure import Pressure
from anabranch.serving.readings import Hook, Names, Source, names_of, read

_INTERFACES = Path("/sys/class/net")
_STALLED = Path("/proc/pressure/io")  # kernels since 4.20: docs.kernel.org/accounting/psi.html


class Disks:
    """Measures the share of time in which processes wait for disk I/O, which is 0 if unavailable."""

    def __init__(self, path: Path = _STALLED) -> None:
        self._path = path
        self._last: tuple[float, int] | None = None

    def share(self, now: float) -> float:
        """Return the share of the time since the last call in which some task waited for I/O, or 0 if unknown."""
        try:
            words = self._path.read_text(encoding="ascii").split()
        except OSError:
            return 0.0
        stalled_us = next((int(word[6:]) for word in words if word.startswith("total=")), 0)  # the first: "some"
        at, before = self._last or (now, stalled_us)
        self._last = now, stalled_us
        if now > at:
            return min(1.0, (stalled_us - before) / 1e6 / (now - at))
        return 0.0


class LinkUtilization:
    """Measures the utilization of the busiest network link, which is 0 if its speed is unknown."""

    def __init__(self, interfaces: Path = _INTERFACES) -> None:
        self._interfaces = interfaces
        self._last: dict[tuple[str, str], tuple[float, int]] = {}

    def share(self, now: float) -> float:
        """Return the share of its capacity that the busiest network interface has used since the last call."""
        fullest = 0.0
        for interface in self._interfaces.glob("*"):
            for way in ("rx_bytes", "tx_bytes"):
                try:
                    capacity = int((interface / "speed").read_text(encoding="ascii")) * 1e6 / 8  # Mbit/s; −1: none
                    moved = int((interface / "statistics" / way).read_text(encoding="ascii"))
                except OSError, ValueError:
                    continue
                key = interface.name, way
                at, before = self._last.get(key, (now, moved))
                self._last[key] = now, moved
                if capacity > 0 and now > at:
                    fullest = max(fullest, (moved - before) / (now - at) / capacity)
        return min(1.0, fullest)


log = logging.getLogger("anabranch.worker")

ANSWER_S = 2.0  # timeout of one poll
UNKNOWN_AFTER_S = 10.0  # time without a successful poll
OLD_S = 60.0  # age at which a pressure file is stale

Look = Callable[[], Awaitable[Load]]


async def watch(source: Source, every_s: float, on_load: Callable[[Load], None]) -> None:
    """Poll until cancelled. An unreadable source makes the pressure unknown and is logged once."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ANSWER_S)) as http:
        look = _look_of(source, http)
        answered_at = time.monotonic()
        known = True
        load = Load(pressure=None)
        while True:
            started = time.monotonic()
            try:
                load = await look()
                answered_at = time.monotonic()
                if not known:
                    known = True
                    log.info("%s answers again", source)
            except Exception as error:  # A faulty source must not stop training.
                if known and time.monotonic() - answered_at > UNKNOWN_AFTER_S:
                    known = False
                    load = load.model_copy(update={"pressure": None})
                    log.warning(
                        "%s: %s. While the serving pressure is unknown, this worker synchronizes like any other",
                        source,
                        str(error) or type(error).__name__,
                    )
            on_load(load)
            await asyncio.sleep(max(0.0, started + every_s - time.monotonic()))


def _look_of(source: Source, http: aiohttp.ClientSession) -> Look:
    where = source.where
    if isinstance(where, str):
        return _InferenceMetricsScraper(http, where, names_of(source.metrics), source.objective_s)
    if isinstance(where, Path):
        return _of_number(partial(_File(where).read, time.monotonic))
    return _of_number(where)


class _InferenceMetricsScraper:
    """Reads an inference server's metrics at each call, and turns them into its load."""

    def __init__(self, http: aiohttp.ClientSession, url: str, names: Names, objective_s: float) -> None:
        self._http = http
        self._url = url
        self._names = names
        self._objective_s = objective_s
        self._pressure = Pressure(names.slots)
        self._lines = LinkUtilization()
        self._disks = Disks()

    async def __call__(self) -> Load:
        async with self._http.get(self._url) as answer:
            answer.raise_for_status()
            text = await answer.text()
        now = time.monotonic()
        reading = await asyncio.to_thread(read, text, self._names, self._objective_s)
        return self._pressure.take(reading, now, (self._lines.share(now), self._disks.share(now)))


def _of_number(ask: Hook) -> Look:
    """Adapt a user's hook, which returns a pressure from 0 to 1 or None. Its faults become `ValueError`."""

    async def look() -> Load:
        try:
            async with asyncio.timeout(ANSWER_S):
                number = await asyncio.to_thread(ask)
        except Exception as error:  # A faulty user hook must not stop training.
            raise ValueError(f"{type(error).__name__}: {error}") from error
        if number is None:
            return Load(pressure=None)
        if not 0 <= number <= 1:
            raise ValueError(f"a pressure of {number!r}: expected a number from 0 to 1")
        return Load(pressure=float(number))

    return look


class _File:
    """A file in which another program keeps the machine's current inference load (pressure)."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._written = -1
        self._seen_at = 0.0

    def read(self, clock: Callable[[], float]) -> float:
        """Return the number in the file. Raises `ValueError` if the file has not been written for too long."""
        written = self._path.stat().st_mtime_ns
        now = clock()
        if written != self._written:
            self._written = written
            self._seen_at = now
        if now - self._seen_at > OLD_S:
            raise ValueError(f"not written for {now - self._seen_at:.0f} s")
        return float(unquoted(self._path.read_text(encoding="utf-8")))
