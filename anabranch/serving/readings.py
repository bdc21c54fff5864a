"""Parsing of an inference server's Prometheus metrics, and the sources of serving pressure.

The names are the servers' own, from their documentation: vLLM (`usage/metrics`), SGLang
(`references/production_metrics`) and TGI (`reference/metrics`). With several engines or models behind one address,
requests are added up and the fullest cache counts. SGLang with priorities reports a total and per-priority counts
under one name; only the total is counted.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from anabranch._util.toml_files import TomlFile
from anabranch._util.values import folder
from anabranch.errors import UsageError
from anabranch.spec import explain

Hook = Callable[[], float | None]  # pressure in [0, 1]; None: not known


@dataclass(frozen=True)
class Source:
    """Where a worker reads its machine's inference load: a server's metrics, a file with a number, or a function."""

    where: str | Path | Hook
    metrics: str = "vllm"  # metric names: a preset or a file
    objective_s: float = 1.0  # latency above which an answer is late
    yields: bool = False  # the worker trains less while there is pressure

    def __post_init__(self) -> None:
        if isinstance(self.where, str) and not self.where.startswith(("http://", "https://")):
            raise UsageError(f"--serving {self.where}: expected an address, as in http://localhost:8000/metrics")
        if not 0 < self.objective_s < math.inf:
            raise UsageError(f"--slo-s {self.objective_s}: expected seconds above 0")
        names_of(self.metrics)

    def __str__(self) -> str:
        return getattr(self.where, "__name__", None) or str(self.where)


class Names(BaseModel):
    """An inference server's metric names, and the keys of a custom file. Each list's first present name is used."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    running: list[str]  # gauge: requests in the batch
    waiting: list[str] = []  # gauge: queued requests
    cache: list[str] = []  # gauge: share of the key-value cache in use
    latency: list[str] = []  # histogram, seconds: the latency that the objective applies to
    duration: list[str] = []  # histogram, seconds: whole requests
    slots: float = Field(default=64, gt=0)  # concurrent requests at full load


PRESETS = {
    "vllm": Names(
        running=["vllm:num_requests_running"],
        waiting=["vllm:num_requests_waiting"],
        cache=["vllm:kv_cache_usage_perc", "vllm:gpu_cache_usage_perc"],
        latency=["vllm:time_to_first_token_seconds"],
        duration=["vllm:e2e_request_latency_seconds"],
    ),
    "sglang": Names(
        running=["sglang:num_running_reqs"],
        waiting=["sglang:num_queue_reqs"],
        cache=["sglang:token_usage"],
        latency=["sglang:time_to_first_token_seconds"],
        duration=["sglang:e2e_request_latency_seconds"],
    ),
    "tgi": Names(
        running=["tgi_batch_current_size"],
        waiting=["tgi_queue_size"],
        latency=["tgi_request_duration"],
        duration=["tgi_request_duration"],
    ),
}


@dataclass(frozen=True)
class Reading:
    """One sample of an inference server's metrics. Requests and latency are totals since it started."""

    running: float
    waiting: float = 0.0
    cache: float = 0.0  # share in use
    requests: int = 0  # answered
    late: int = 0  # answered later than the objective
    latency_s: float = 0.0  # summed over all requests
    spent_s: float = 0.0  # by them in the server, until their last token


def names_of(preset: str) -> Names:
    """A preset, or a TOML file of one's own. Raises UsageError."""
    if preset in PRESETS:
        return PRESETS[preset]
    path = folder(preset)
    if not path.is_file():
        allowed = ", ".join(PRESETS)
        raise UsageError(f"--serving-metrics {preset}: neither one of {allowed} nor a file that can be read")
    file = TomlFile.read(path, "--serving-metrics")
    try:
        return Names.model_validate(file.data)
    except ValidationError as error:
        raise UsageError(explain(error, Names, file.place)) from None


def read(text: str, names: Names, objective_s: float) -> Reading:
    """Latencies over `objective_s` are late; if no bucket of the histogram ends there, those over the next that does.
    ValueError if the text is not in Prometheus' format or does not say how many requests run."""
    found: dict[str, list[Sample]] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            found.setdefault(sample.name, []).append(sample)
    running = _first(found, names.running)
    if running is None:
        raise ValueError(
            f"the metric {' or '.join(names.running)} is missing: select the server's metric names with "
            "--serving-metrics"
        )
    latency = next((name for name in names.latency if f"{name}_count" in found), "")
    requests = _total(found.get(f"{latency}_count", ()))
    in_time = _in_time(found.get(f"{latency}_bucket", ()), objective_s)
    return Reading(
        running=_total(_wholes(running)),
        waiting=_total(_wholes(_first(found, names.waiting) or ())),
        cache=max((sample.value for sample in _first(found, names.cache) or ()), default=0.0),
        requests=int(requests),
        late=int(requests - in_time) if in_time is not None else 0,
        latency_s=_total(found.get(f"{latency}_sum", ())),
        spent_s=_total(_first(found, [f"{name}_sum" for name in names.duration]) or ()),
    )


def _first(found: dict[str, list[Sample]], names: Iterable[str]) -> list[Sample] | None:
    return next((found[name] for name in names if name in found), None)


def _wholes(samples: Iterable[Sample]) -> list[Sample]:
    """Drop samples whose non-empty labels extend another sample's, because that one includes them."""
    labels = [(sample, {pair for pair in sample.labels.items() if pair[1]}) for sample in samples]
    return [sample for sample, own in labels if not any(other < own for _, other in labels)]


def _total(samples: Iterable[Sample]) -> float:
    return sum(sample.value for sample in samples if math.isfinite(sample.value))


def _in_time(buckets: Iterable[Sample], objective_s: float) -> float | None:
    """Requests in buckets up to the first that ends at the objective or after it."""
    by_end: dict[float, float] = {}
    for sample in buckets:
        end = float(sample.labels["le"])
        by_end[end] = by_end.get(end, 0.0) + sample.value
    ends = [end for end in by_end if end >= objective_s]
    if not ends:
        return None
    return by_end[min(ends)]
