"""Generates the reference sections of the manual from the code: `make docs`."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import typer
from prometheus_client import Metric
from prometheus_client.metrics import MetricWrapperBase

from anabranch import errors
from anabranch.cli import app
from anabranch.orchestrator.core.rounds.stages import TRANSITIONS
from anabranch.orchestrator.reporting import metrics
from anabranch.workers.member import metrics as worker_metrics
from benchmarks.common.tables import rewrite

DOCS = Path(__file__).parents[1] / "docs"
API = {
    "Training": [
        "share",
        "Loop",
        "connect",
        "is_sender",
        "join",
        "Job",
        "Participation",
        "Session",
        "evaluator",
        "Muon",
    ],
    "Callbacks": [f"workers.integrations.{name}.AnabranchCallback" for name in ("huggingface", "lightning")],
    "Datasets": [
        f"workers.shards.{name}" for name in ("Shards", "MapStyle", "TokenWindows", "text_folder", "token_file")
    ],
    "Tasks": ["workers.tasks.base.Task", "workers.tasks.base.TokenBatch", "workers.tasks.options.read_options"],
    "Utilities": ["workers.data_order.reseed", "workers.spot.watch"],
}


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines)


def markdown(docstring: str) -> str:
    """Convert the sections of a Google-style docstring."""

    def section(found: re.Match[str]) -> str:
        body = textwrap.dedent(found[2])
        if found[1] != "Returns":
            body = re.sub(r"^([\w*, ]+):", r"- `\1`:", body, flags=re.MULTILINE)
        return f"**{found[1]}**\n\n{body}"

    pattern = r"^(Args|Attributes|Returns|Raises):\n((?:    .*\n?)+)"
    return re.sub(pattern, section, inspect.cleandoc(docstring), flags=re.MULTILINE)


def signature(name: str, function: Any) -> str:
    found = inspect.signature(function)
    found = found.replace(parameters=[p for p in found.parameters.values() if p.name != "self"])
    text = re.sub(r"(: |-> )'([^']*)'", r"\1\2", str(found))  # annotations are strings
    text = re.sub(r"<function (\S+) at \w+>", r"\1", text)
    text = text.removesuffix(" -> None")
    if len(name + text) > 100:
        text = re.sub(r"(^\(|,) ?(?=\*|\w+: )", r"\1\n    ", text)
    return f"```python\n{name}{text}\n```"


def describe(path: str) -> Iterator[str]:
    found, name = resolve_name(f"anabranch.{path}"), path.rpartition(".")[2]
    yield f"### anabranch.{path}"
    if not inspect.isabstract(found) and not getattr(found, "_is_protocol", False):
        yield signature(name, found)
    yield markdown(found.__doc__)
    for key in vars(found) if inspect.isclass(found) else ():
        if key.startswith("_") or any(hasattr(base, key) for base in found.__bases__):
            continue
        member = getattr(found, key)
        if (inspect.isroutine(member) or isinstance(member, property)) and member.__doc__:
            yield f"#### {name}.{key}"
            if callable(member):
                yield signature(key, member)
            yield markdown(member.__doc__)


def exceptions(kind: type = errors.AnabranchError, depth: int = 0) -> Iterator[str]:
    summary = " ".join(str(kind.__doc__).partition("Args:")[0].split())
    yield f"{'  ' * depth}- `{kind.__name__}`: {summary}"
    for child in kind.__subclasses__():
        if child.__module__ == errors.__name__:
            yield from exceptions(child, depth + 1)


def api() -> Iterator[str]:
    for title, paths in API.items():
        yield f"## {title}"
        for path in paths:
            yield from describe(path)
    yield "## Exceptions\n\nAll are in `anabranch.errors`.\n\n" + "\n".join(exceptions())


def commands(command: Any, name: str = "anabranch") -> Iterator[str]:
    context = typer.Context(command)
    yield f"## {name}\n\n{inspect.cleandoc(command.help)}"
    if records := [record for parameter in command.params if (record := parameter.get_help_record(context))]:
        yield table(["argument", "description"], ([f"`{flag}`", " ".join(text.split())] for flag, text in records))
    for word, child in sorted(getattr(command, "commands", {}).items()):
        if not child.hidden:
            yield from commands(child, f"{name} {word}")


def metric_table(families: Iterable[tuple[Metric, Sequence[str]]]) -> str:
    rows = [
        [
            f"`{m.name}{'_total' * (m.type == 'counter')}`",
            m.type,
            ", ".join(f"`{x}`" for x in labels),
            m.documentation,
        ]
        for m, labels in families
    ]
    return table(["metric", "type", "labels", "description"], sorted(rows))


def synchronizer_metrics() -> Iterator[tuple[Metric, Sequence[str]]]:
    for one in metrics.FIGURES:
        yield Metric(f"anabranch_{one.name.removesuffix('_total')}", one.help, one.kind), one.labels
    yield metrics.Metrics()._last_checkpoint(), ()
    for collector in metrics.Metrics().registry._collector_to_names:
        if isinstance(collector, MetricWrapperBase):
            yield from ((family, collector._labelnames) for family in collector.describe())


def sections() -> Iterator[tuple[str, str, str]]:
    """Yield the page, block name and text of each generated section."""
    yield "reference/api.md", "api", "\n\n".join(api())
    yield "reference/commands.md", "commands", "\n\n".join(commands(typer.main.get_command(app)))
    yield "reference/metrics.md", "synchronizer metrics", metric_table(synchronizer_metrics())
    yield (
        "reference/metrics.md",
        "worker metrics",
        metric_table((m, ()) for m in worker_metrics._Worker(dict).collect()),
    )
    stages = ([old, new, when] for old, targets in TRANSITIONS.items() for new, when in targets.items())
    yield "design/promises.md", "stages", table(["from", "to", "when"], stages)


if __name__ == "__main__":
    for page, block, text in sections():
        rewrite(DOCS / page, text, block)
