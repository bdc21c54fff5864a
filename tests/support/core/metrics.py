"""Scrapes the metrics of a test bench."""

from __future__ import annotations

from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from anabranch.orchestrator.reporting.metrics import Metrics


def scraped(metrics: Metrics, picture: dict[str, Any]) -> dict[str, dict[tuple[str, ...], float]]:
    """Samples by name and labels' values."""
    found: dict[str, dict[tuple[str, ...], float]] = {}
    for family in text_string_to_metric_families(metrics.text(picture).decode()):
        for sample in family.samples:
            of_name = found.setdefault(sample.name, {})
            assert tuple(sample.labels.values()) not in of_name, sample
            of_name[tuple(sample.labels.values())] = sample.value
    return found
