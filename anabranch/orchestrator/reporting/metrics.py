"""Prometheus metrics (`/metrics`), listed in docs/reference/metrics.md.

Gauges come from the current status, so they match the page and omit departed members. Durations are observed
directly. Counters come from the last stored current, about a second old, so they never fall on a change of leader.
After a rollback they stay flat until the run catches up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from anabranch.orchestrator.core.status.view import needs_attention
from anabranch.queue.protocol.messages import Progress, Rejection

PREFIX = "anabranch_"
MAX_MEMBERS = 256  # members with their own series; those that need attention come first
MEMBERS_KNOWN = 2048  # members whose last heartbeat is remembered
LAG_EVERY_S = 0.5
_SECONDS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
_SHORT = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0)

RunStatus = Mapping[str, Any]
Values = Mapping[tuple[str, ...], float | None]


class Figure(NamedTuple):
    """The definition of one Prometheus metric that is read from the run's status."""

    name: str  # without the prefix
    kind: Literal["gauge", "counter"]
    help: str
    read: Callable[[RunStatus], float | Values | None]  # None: not known now
    labels: tuple[str, ...] = ()


def _count(shown: RunStatus, key: str) -> Values:
    return {(name,): value for name, value in shown[key].items()}


def _conditions(shown: RunStatus) -> Values:
    found: dict[tuple[str, ...], float | None] = {}
    for member in shown["members"]:
        key = (member["role"], member["condition"])
        found[key] = (found.get(key) or 0) + 1
    return found


def _each(key: str, part: str | None = None) -> Callable[[RunStatus], Values]:
    """Return a reader for one value per worker."""

    def read(shown: RunStatus) -> Values:
        workers = [m for m in shown["members"] if m["role"] == "worker" and m["condition"] != "left"]
        workers.sort(key=lambda member: (not needs_attention(member), member["name"]))
        of = [(member["name"], member if part is None else member[part]) for member in workers[:MAX_MEMBERS]]
        return {(name,): found[key] for name, found in of if found is not None}  # The live incarnation wins.

    return read


FIGURES = (
    Figure(
        "finding",
        "gauge",
        "1 for each active finding (docs/reference/runbook.md)",
        lambda s: {(f["kind"], f["tone"]): 1 for f in s["findings"]},
        ("kind", "tone"),
    ),
    Figure("leader", "gauge", "1 if this process leads the run", lambda s: int(s["leader"])),
    Figure("leader_epoch", "gauge", "number of leader terms the run has had", lambda s: s["epoch"]),
    Figure("tokens_merged_total", "counter", "tokens in the global model", lambda s: s["tokens"]),
    Figure("tokens_trained_total", "counter", "tokens that workers trained on", lambda s: s["pace"].get("trained")),
    Figure("rounds_total", "counter", "rounds by how they closed", lambda s: _count(s, "rounds"), ("closed",)),
    Figure(
        "refusals_total", "counter", "refusals and other incidents by kind", lambda s: _count(s, "refused"), ("what",)
    ),
    Figure("workers_live", "gauge", "workers with a recent heartbeat", lambda s: s["live"]),
    Figure(
        "workers_participating", "gauge", "workers that contributed to recent rounds", lambda s: s["participating"]
    ),
    Figure("members", "gauge", "members by role and condition", _conditions, ("role", "condition")),
    Figure(
        "heldout_loss",
        "gauge",
        "held-out loss of the global model, nats per token",
        lambda s: s["heldout"][-1][1] if s["heldout"] else None,
    ),
    Figure("goodput_ratio", "gauge", "share of workers' time that went into merged steps", lambda s: s["goodput"]),
    Figure(
        "worker_seconds_total",
        "counter",
        "total time that workers were live",
        lambda s: 3600 * s["pace"]["worker_hours"] if s["pace"] else None,
    ),
    Figure("sent_bytes_total", "counter", "payload bytes sent by workers", lambda s: s["bytes_sent"]),
    Figure(
        "server_memory_ratio",
        "gauge",
        "share of the server's maxmemory in use; 0: it has no limit",
        lambda s: s["memory"],
    ),
    Figure("member_steps_total", "counter", "training steps", _each("steps"), ("member",)),
    Figure("member_step_seconds", "gauge", "average time of a step", _each("step_s"), ("member",)),
    Figure("member_loss", "gauge", "training loss", _each("loss"), ("member",)),
    Figure("member_tokens_trained_total", "counter", "tokens trained on", _each("processed"), ("member",)),
    Figure(
        "member_tokens_merged_total",
        "counter",
        "tokens of this worker in the global model",
        _each("applied"),
        ("member",),
    ),
    Figure(
        "member_versions_behind",
        "gauge",
        "staleness of the worker's oldest fragment, in versions",
        _each("behind"),
        ("member",),
    ),
    Figure(
        "member_pressure_ratio",
        "gauge",
        "serving pressure on the worker's machine (docs/guides/serving.md)",
        _each("pressure", "serving"),
        ("member",),
    ),
    Figure(
        "member_deferrals_total",
        "counter",
        "rounds skipped because of serving pressure",
        _each("deferrals", "serving"),
        ("member",),
    ),
)


class Metrics(Collector):
    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._shown: RunStatus | None = None
        self._stored: RunStatus | None = None
        self._highest: dict[tuple[str, ...], float] = {}  # run counters' maxima, by name and labels

        def histogram(name: str, help_: str, buckets: tuple[float, ...] = _SECONDS) -> Histogram:
            return Histogram(PREFIX + name, help_, registry=self.registry, buckets=buckets)

        self._quorum = histogram("round_quorum_seconds", "time from opening a round to its quorum")
        self._waited = histogram("round_grace_seconds", "time from the quorum to closing the round")
        self._merge = histogram("round_merge_seconds", "time from closing a round to its new version")
        self._adoption = histogram("adoption_seconds", "time from a new version until a member reports applying it")
        self._newest: dict[int, tuple[int, float]] = {}  # by fragment: version, and when it came
        self._adopted: dict[int, list[int]] = {}  # by incarnation, as last heard
        self.writing = histogram("write_seconds", "time to store a batch of decisions in Redis", _SHORT)
        self._lag = histogram("loop_lag_seconds", "event loop lag", _SHORT)
        self._outcomes = Counter(
            PREFIX + "contributions", "contributions by outcome", ("outcome",), registry=self.registry
        )
        self.entries = Gauge(
            PREFIX + "stream_entries", "entries of the run's streams", ("stream",), registry=self.registry
        )
        self._saved: float | None = None  # when the last checkpoint was written
        self.registry.register(self)

    def receive(self, message: Progress, now: float) -> None:
        """Observe adoption latency from a heartbeat, at the monotonic time `now`."""
        before = self._adopted.pop(message.incarnation, message.adopted)
        self._adopted[message.incarnation] = message.adopted
        if len(self._adopted) > MEMBERS_KNOWN:
            del self._adopted[next(iter(self._adopted))]
        for fragment, (old, version) in enumerate(zip(before, message.adopted, strict=False)):
            newest, at = self._newest.get(fragment, (-1, 0.0))
            if old < version == newest:
                self._adoption.observe(now - at)

    def event(self, event: Mapping[str, Any], now: float = 0.0) -> None:
        """Observe a stored entry of the event log."""
        match event["kind"]:
            case "merged":
                self._newest[event["fragment"]] = event["version"], now
                self._quorum.observe(event["quorum_s"])
                self._waited.observe(event["waited_s"])
                self._merge.observe(event["merge_s"])
                self._outcomes.labels("merged").inc(sum(verdict["applied"] for verdict in event["verdicts"]))
            case "rejected":
                self._outcomes.labels(Rejection.of(event["reason"])).inc()
            case "checkpoint":
                self._saved = event["time"]

    def stored(self, shown: RunStatus) -> None:
        self._stored = shown

    async def watch_loop(self) -> None:
        """Measure how late the event loop is, for ever."""
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + LAG_EVERY_S
            await asyncio.sleep(LAG_EVERY_S)
            self._lag.observe(max(0.0, loop.time() - due))

    def text(self, shown: RunStatus) -> bytes:
        """Everything, in Prometheus' text format."""
        self._shown = shown
        return generate_latest(self.registry)

    def collect(self) -> Iterator[GaugeMetricFamily | CounterMetricFamily]:
        shown = self._shown
        is_leading = shown is not None and "members" in shown
        figures = FIGURES if is_leading else FIGURES[:2]
        for figure in figures:
            kind = GaugeMetricFamily if figure.kind == "gauge" else CounterMetricFamily
            family = kind(PREFIX + figure.name, figure.help, labels=figure.labels)
            counts = figure.kind == "counter"
            current = self._stored if counts and self._stored is not None else shown
            found = figure.read(current) if current is not None else {}
            for labels, value in (found if isinstance(found, Mapping) else {(): found}).items():
                if value is not None:
                    of_run = counts and figure.labels != ("member",)  # Member counters reset per incarnation.
                    family.add_metric(labels, self._risen((figure.name, *labels), value) if of_run else value)
            yield family
        yield self._last_checkpoint()

    def _last_checkpoint(self) -> GaugeMetricFamily:
        """Without a value until there is one: 0 would be a checkpoint of 1970."""
        name = PREFIX + "checkpoint_timestamp_seconds"
        help_ = "Unix time of the last checkpoint"
        return GaugeMetricFamily(name, help_, value=self._saved)

    def _risen(self, name: tuple[str, ...], value: float) -> float:
        self._highest[name] = max(value, self._highest.get(name, value))
        return self._highest[name]
