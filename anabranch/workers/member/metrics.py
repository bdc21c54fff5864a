"""A worker's Prometheus endpoint (`--metrics-port`). docs/reference/metrics.md lists the metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from anabranch.errors import UsageError

PREFIX = "anabranch_worker_"

#: Help texts by name without the prefix. Names that end in `_total` are counters.
FIGURES = {
    "joined": "1 while the worker is in a run",
    "steps_total": "training steps since it joined",
    "step_seconds": "average time of a step",
    "tokens_trained_total": "tokens trained on since it joined",
    "loss": "training loss",
    "training_seconds_total": "time spent in steps",
    "resting_seconds_total": "time spent idle for a duty cycle or for inference requests",
    "sent_bytes_total": "payload sent",
    "memory_bytes": "resident memory of the process",
    "pressure_ratio": "inference load of the machine, from 0 to 1",
}

Figures = Mapping[str, float | None]  # by name; None: not known


class _WorkerMetricsCollector(Collector):
    def __init__(self, figures: Callable[[], Figures]) -> None:
        self._figures = figures

    def collect(self) -> Iterator[GaugeMetricFamily | CounterMetricFamily]:
        now = self._figures()
        for name, help_ in FIGURES.items():
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            family = kind(PREFIX + name, help_)
            value = now.get(name)
            if value is not None:
                family.add_metric((), value)
            yield family


@contextmanager
def exposed(figures: Callable[[], Figures], host: str, port: int | None) -> Iterator[None]:
    """Serve metrics during the block, unless `port` is None. Raises `UsageError` if the port is taken."""
    if port is None:
        yield
        return
    registry = CollectorRegistry()
    registry.register(_WorkerMetricsCollector(figures))
    try:
        server, thread = start_http_server(port, host, registry)
    except OSError as error:
        raise UsageError(f"--metrics-port {port} on {host}: {error.strerror or error}; choose another") from None
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
