"""The options of all commands that lead a run (`up`, `orchestrator`), each named once."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer

from anabranch._util.values import folder
from anabranch.orchestrator.options import LeadOptions, PageOptions

PagePort = Annotated[int, typer.Option(help="port of the status page; 0 picks a free one", min=0, max=65535)]


@dataclass(frozen=True)
class LeadFlags:
    """What was typed."""

    page_host: Annotated[str, typer.Option(help="address of the status page")] = "127.0.0.1"
    page_port: PagePort = 0
    page_names: Annotated[
        list[str] | None,
        typer.Option("--page-name", help="host name a proxy gives the page; may be repeated", metavar="HOST"),
    ] = None
    price: Annotated[
        float | None,
        typer.Option("--price-per-hour", help="of one worker: the page says what the run has cost", min=0.0),
    ] = None
    init: Annotated[Path | None, typer.Option(help="safetensors file with the initial weights")] = None
    checkpoints: Annotated[
        str | None,
        typer.Option(
            help="where checkpoints are kept: a folder or an fsspec URL (s3://bucket/run); by default in --dir"
        ),
    ] = None
    payloads: Annotated[
        str,
        typer.Option(
            help="a second server for workers' contributions, which needs no disk: its URL, or a port of the first "
            "one's machine; memory: one that `up` starts; none: they go by the run's own server",
            metavar="SERVER",
        ),
    ] = ""
    drain_s: Annotated[float, typer.Option(help="seconds to finish what is in flight at SIGTERM", min=0.0)] = 10.0
    journal_mb: Annotated[int, typer.Option(help="what the journal in --dir may grow to; 0: none", min=0)] = (
        LeadOptions.journal_mb
    )
    tape_mb: Annotated[
        int, typer.Option(help="what tape.jsonl and its older parts may grow to; 0: without end", min=0)
    ] = LeadOptions.tape_mb
    archive_mb: Annotated[
        int, typer.Option(help="keep what was merged in --dir, for `replay merges`, up to so much", min=0)
    ] = 0
    alert_url: Annotated[
        str | None,
        typer.Option(help="post there, as JSON, what goes wrong and when it is over", metavar="https://…"),
    ] = None
    sinks: Annotated[
        list[str] | None,
        typer.Option(
            "--sink",
            help="write figures there, too: tensorboard:FOLDER, wandb:PROJECT, trackio:PROJECT or mlflow:EXPERIMENT; "
            "may be repeated",
            metavar="KIND:WHERE",
        ),
    ] = None

    def options(self, *, page: bool = True) -> LeadOptions:
        """`page`: whether one is served."""
        shown = PageOptions(
            host=self.page_host, port=self.page_port, names=tuple(self.page_names or ()), price_per_hour=self.price
        )
        others = {f.name for f in fields(self)} & {f.name for f in fields(LeadOptions)} - {"sinks"}
        given = {name: getattr(self, name) for name in others}
        given["payloads"] = "" if self.payloads == "none" else self.payloads
        return LeadOptions(shown if page else None, sinks=tuple(map(_sink, self.sinks or ())), **given)


def _sink(text: str) -> str:
    """With a folder as the shell would give it: none reads the ~ in `tensorboard:~/logs`."""
    kind, separator, where = text.partition(":")
    return f"{kind}{separator}{folder(where)}" if where.startswith("~") else text


def leads(**defaults: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """For a command with a parameter `flags: LeadFlags`: the command line shows one option for each field instead.
    `defaults` replaces defaults for this command."""

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        types = get_type_hints(LeadFlags, include_extras=True)
        flags = [
            inspect.Parameter(
                f.name,
                inspect.Parameter.KEYWORD_ONLY,
                default=defaults.get(f.name, None if f.default is MISSING else f.default),
                annotation=types[f.name],
            )
            for f in fields(LeadFlags)
        ]

        @wraps(command)
        def typed(**given: Any) -> None:
            command(flags=LeadFlags(**{flag.name: given.pop(flag.name) for flag in flags}), **given)

        signature = inspect.signature(command, eval_str=True)
        own = [p.replace(kind=inspect.Parameter.KEYWORD_ONLY) for p in signature.parameters.values()]
        parameters = [*(parameter for parameter in own if parameter.name != "flags"), *flags]
        typed.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        typed.__annotations__ = {p.name: p.annotation for p in parameters}
        return typed

    return decorate
