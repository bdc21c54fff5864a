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
#: These are described in full. The others get their summaries, since `help` and `--help` have the rest.
MAIN_API = {"share", "Loop", "connect", "is_sender", "join"}
MAIN_COMMANDS = ("", "launch", "attach", "status", "export", "gpu-check", "up")
#: Only Anabranch itself has a use for these members and errors.
INTERNAL = {
    "begin_step",
    "count_step",
    "begin_batch",
    "packed",
    "wants_loss",
    "warmth",
    "MessageError",
    "PayloadError",
    "LeadershipLost",
    "ReplyTooLong",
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


def summary(docstring: str) -> str:
    """Return the first paragraph as one line."""
    return " ".join(inspect.cleandoc(docstring).partition("\n\n")[0].split())


def members(found: Any) -> Iterator[tuple[str, Any]]:
    for key in vars(found) if inspect.isclass(found) else ():
        if key.startswith("_") or key in INTERNAL or any(hasattr(base, key) for base in found.__bases__):
            continue
        member = getattr(found, key)
        if (inspect.isroutine(member) or isinstance(member, property)) and member.__doc__:
            yield key, member


def short_form(key: str, member: Any) -> str:
    if callable(member):
        key += f"({', '.join(name for name in inspect.signature(member).parameters if name != 'self')})"
    return f"- `{key}`: {summary(member.__doc__)}"


def describe(path: str) -> Iterator[str]:
    found, name = resolve_name(f"anabranch.{path}"), path.rpartition(".")[2]
    yield f"### anabranch.{path}"
    if not inspect.isabstract(found) and not getattr(found, "_is_protocol", False):
        yield signature(name, found)
    text = markdown(found.__doc__)
    if name not in MAIN_API:
        yield text.partition("\n\n**")[0]
        yield "\n".join(short_form(key, member) for key, member in members(found))
        return
    yield text
    for key, member in members(found):
        yield f"#### {name}.{key}"
        if callable(member):
            yield signature(key, member)
        yield markdown(member.__doc__)


def exceptions(kind: type = errors.AnabranchError, depth: int = 0) -> Iterator[str]:
    yield f"{'  ' * depth}- `{kind.__name__}`: {summary(str(kind.__doc__))}"
    for child in kind.__subclasses__():
        if child.__module__ == errors.__name__ and child.__name__ not in INTERNAL:
            yield from exceptions(child, depth + 1)


def api() -> Iterator[str]:
    for title, paths in API.items():
        yield f"## {title}"
        for path in paths:
            yield from describe(path)
    yield "## Exceptions\n\nAll are in `anabranch.errors`.\n\n" + "\n".join(exceptions())


def all_commands(command: Any, name: str = "anabranch") -> Iterator[tuple[str, Any]]:
    yield name, command
    for word, child in sorted(getattr(command, "commands", {}).items()):
        if not child.hidden:
            yield from all_commands(child, f"{name} {word}")


def commands() -> Iterator[str]:
    found = dict(all_commands(typer.main.get_command(app)))
    for word in MAIN_COMMANDS:
        name = f"anabranch {word}".strip()
        command = found.pop(name)
        context = typer.Context(command)
        records = filter(None, (parameter.get_help_record(context) for parameter in command.params))
        yield f"## {name}\n\n{inspect.cleandoc(command.help)}"
        yield "\n".join(f"- `{flag}`: {' '.join(text.split())}" for flag, text in records)
    yield "## Further commands\n\n`anabranch COMMAND --help` describes their options."
    yield "\n".join(f"- `{name.removeprefix('anabranch ')}`: {summary(one.help)}" for name, one in found.items())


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
    yield "reference/api.md", "api", "\n\n".join(filter(None, api()))
    yield "reference/commands.md", "commands", "\n\n".join(commands())
    yield "reference/metrics.md", "synchronizer metrics", metric_table(synchronizer_metrics())
    yield (
        "reference/metrics.md",
        "worker metrics",
        metric_table((m, ()) for m in worker_metrics._WorkerMetricsCollector(dict).collect()),
    )


if __name__ == "__main__":
    for page, block, text in sections():
        rewrite(DOCS / page, text, block)
