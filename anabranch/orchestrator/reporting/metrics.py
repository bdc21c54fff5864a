"""What Prometheus is told of a run (`/metrics`); docs/metrics.md lists it.

Figures that a picture of the run has (`view.py`) are read from it at each scrape, so they are those of page and
`anabranch status`, and whoever has left has no series. Durations are observed as they happen.

Counters are read from the last picture that is stored, a second old at most: a successor never begins with less, so
none falls when the leader changes. If the run itself goes back to a copy, its counters wait until it has caught up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from anabranch.orchestrator.core.status.view import needs_attention
from anabranch.queue.protocol.messages import Progress

PREFIX = "anabranch_"
MOST_MEMBERS = 256  # that have series of their own; those that need attention come first
MEMBERS_KNOWN = 2048  # of whom the last heartbeat is remembered
LAG_EVERY_S = 0.5
_SECONDS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)
_SHORT = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0)

Picture = Mapping[str, Any]
Values = Mapping[tuple[str, ...], float | None]


class Figure(NamedTuple):
    """One metric that is read from the picture."""

    name: str  # without the prefix
    kind: Literal["gauge", "counter"]
    help: str
    read: Callable[[Picture], float | Values | None]  # None: not known now
    labels: tuple[str, ...] = ()


def _count(shown: Picture, key: str) -> Values:
    return {(name,): value for name, value in shown[key].items()}


def _conditions(shown: Picture) -> Values:
    found: dict[tuple[str, ...], float | None] = {}
    for member in shown["members"]:
        key = (member["role"], member["condition"])
        found[key] = (found.get(key) or 0) + 1
    return found


def _each(key: str, part: str | None = None) -> Callable[[Picture], Values]:
    """One figure of every worker."""

    def read(shown: Picture) -> Values:
        workers = [m for m in shown["members"] if m["role"] == "worker" and m["condition"] != "left"]
        workers.sort(key=lambda member: (not needs_attention(member), member["name"]))
        of = [(member["name"], member if part is None else member[part]) for member in workers[:MOST_MEMBERS]]
        return {(name,): found[key] for name, found in of if found is not None}  # of two lives, the live one

    return read


FIGURES = (
    Figure("finding", "gauge", "1 for everything that the diagnosis says (docs/runbook.md)",
           lambda s: {(f["kind"], f["tone"]): 1 for f in s["findings"]}, ("kind", "tone")),
    Figure("leader", "gauge", "1 if this process leads the run", lambda s: int(s["leader"])),
    Figure("leader_epoch", "gauge", "how often the run has changed its leader", lambda s: s["epoch"]),
    Figure("tokens_merged_total", "counter", "tokens in the global model", lambda s: s["tokens"]),
    Figure("tokens_trained_total", "counter", "tokens that workers trained on", lambda s: s["pace"].get("trained")),
    Figure("rounds_total", "counter", "rounds by how they closed", lambda s: _count(s, "rounds"), ("closed",)),
    Figure("refusals_total", "counter", "what was turned down", lambda s: _count(s, "refused"), ("what",)),
    Figure("workers_live", "gauge", "workers whose heart beats", lambda s: s["live"]),
    Figure("workers_participating", "gauge", "workers that took part in the newest rounds",
           lambda s: s["participating"]),
    Figure("members", "gauge", "members by role and condition", _conditions, ("role", "condition")),
    Figure("heldout_loss", "gauge", "held-out loss of the global model, nats per token",
           lambda s: s["heldout"][-1][1] if s["heldout"] else None),
    Figure("goodput_ratio", "gauge", "share of workers' time that went into merged steps", lambda s: s["goodput"]),
    Figure("worker_seconds_total", "counter", "time that workers were live, added up",
           lambda s: 3600 * s["pace"]["worker_hours"] if s["pace"] else None),
    Figure("sent_bytes_total", "counter", "payload that workers sent", lambda s: s["bytes_sent"]),
    Figure("server_memory_ratio", "gauge", "share of the server's maxmemory in use; 0: it has no limit",
           lambda s: s["memory"]),
    Figure("member_steps_total", "counter", "training steps", _each("steps"), ("member",)),
    Figure("member_step_seconds", "gauge", "average time of a step", _each("step_s"), ("member",)),
    Figure("member_loss", "gauge", "training loss", _each("loss"), ("member",)),
    Figure("member_tokens_trained_total", "counter", "tokens trained on", _each("processed"), ("member",)),
    Figure("member_tokens_merged_total", "counter", "of these, in the global model", _each("applied"), ("member",)),
    Figure("member_versions_behind", "gauge", "versions of its most outdated fragment", _each("behind"), ("member",)),
    Figure("member_pressure_ratio", "gauge", "how busy its machine is with requests (docs/serving.md)",
           _each("pressure", "serving"), ("member",)),
    Figure("member_deferrals_total", "counter", "rounds that it was left out of for that",
           _each("deferrals", "serving"), ("member",)),
)  # fmt: skip


class Metrics(Collector):
    """Of one synchronizer, over all terms."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._shown: Picture | None = None
        self._stored: Picture | None = None
        self._highest: dict[tuple[str, ...], float] = {}  # of the run's counters: name and labels

        def histogram(name: str, help_: str, buckets: tuple[float, ...] = _SECONDS) -> Histogram:
            return Histogram(PREFIX + name, help_, registry=self.registry, buckets=buckets)

        self._quorum = histogram("round_quorum_seconds", "from opening a round to its quorum")
        self._waited = histogram("round_grace_seconds", "from the quorum to closing the round")
        self._merge = histogram("round_merge_seconds", "from closing a round to its new version")
        self._adoption = histogram("adoption_seconds", "from a new version to a member that says it has adopted it")
        self._newest: dict[int, tuple[int, float]] = {}  # by fragment: version, and when it came
        self._adopted: dict[int, list[int]] = {}  # by incarnation, as last heard
        self.writing = histogram("write_seconds", "storing a batch of decisions in Redis", _SHORT)
        self._lag = histogram("loop_lag_seconds", "by how much the event loop is late", _SHORT)
        self._outcomes = Counter(
            PREFIX + "contributions", "contributions by outcome", ("outcome",), registry=self.registry
        )
        self.entries = Gauge(
            PREFIX + "stream_entries", "entries of the run's streams", ("stream",), registry=self.registry
        )
        self._saved: float | None = None  # when the last checkpoint was written
        self.registry.register(self)

    def heard(self, said: Progress, now: float) -> None:
        """A heartbeat, at this instant of a clock that never goes back."""
        before = self._adopted.pop(said.incarnation, said.adopted)
        self._adopted[said.incarnation] = said.adopted
        if len(self._adopted) > MEMBERS_KNOWN:
            del self._adopted[next(iter(self._adopted))]
        for fragment, (old, version) in enumerate(zip(before, said.adopted, strict=False)):
            newest, at = self._newest.get(fragment, (-1, 0.0))
            if old < version == newest:
                self._adoption.observe(now - at)

    def event(self, event: Mapping[str, Any], now: float = 0.0) -> None:
        """An event of the tape, as it is stored."""
        match event["kind"]:
            case "merged":
                self._newest[event["fragment"]] = event["version"], now
                self._quorum.observe(event["quorum_s"])
                self._waited.observe(event["waited_s"])
                self._merge.observe(event["merge_s"])
                self._outcomes.labels("merged").inc(sum(verdict["applied"] for verdict in event["verdicts"]))
            case "rejected":
                why = event["reason"].partition(":")[0]
                self._outcomes.labels(why if why in ("late", "stale", "unknown base") else "refused").inc()
            case "checkpoint":
                self._saved = event["time"]

    def stored(self, shown: Picture) -> None:
        """This picture lies in Redis now."""
        self._stored = shown

    async def watch_loop(self) -> None:
        """Measure how late the event loop is, for ever."""
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + LAG_EVERY_S
            await asyncio.sleep(LAG_EVERY_S)
            self._lag.observe(max(0.0, loop.time() - due))

    def text(self, shown: Picture) -> bytes:
        """Everything, in Prometheus' text format."""
        self._shown = shown
        return generate_latest(self.registry)

    def collect(self) -> Iterator[GaugeMetricFamily | CounterMetricFamily]:
        """Called by the registry."""
        shown = self._shown
        for figure in FIGURES if shown is not None and "members" in shown else FIGURES[:2]:
            kind = GaugeMetricFamily if figure.kind == "gauge" else CounterMetricFamily
            family = kind(PREFIX + figure.name, figure.help, labels=figure.labels)
            counts = figure.kind == "counter"
            picture = self._stored if counts and self._stored is not None else shown
            found = figure.read(picture) if picture is not None else {}
            for labels, value in (found if isinstance(found, Mapping) else {(): found}).items():
                if value is not None:
                    of_run = counts and figure.labels != ("member",)  # a member's begins anew with each of its lives
                    family.add_metric(labels, self._risen((figure.name, *labels), value) if of_run else value)
            yield family
        yield self._last_checkpoint()

    def _last_checkpoint(self) -> GaugeMetricFamily:
        """Without a value until there is one: 0 would be a checkpoint of 1970."""
        name, help_ = PREFIX + "checkpoint_timestamp_seconds", "when the last checkpoint was written"
        return GaugeMetricFamily(name, help_, value=self._saved)

    def _risen(self, name: tuple[str, ...], value: float) -> float:
        self._highest[name] = max(value, self._highest.get(name, value))
        return self._highest[name]
