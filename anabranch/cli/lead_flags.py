"""Options shared by the commands that run a synchronizer (`up`, `synchronizer`)."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields, replace
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer

from anabranch._util.values import folder
from anabranch.orchestrator.options import MEMORY, LeadOptions, PageOptions

DRAIN_S = 10.0
#: The defaults of `up`, which tell an omitted flag from one that was given.
OMITTED = dict.fromkeys(("page_host", "payloads", "drain_s", "journal_mb", "event_log_mb", "archive_mb"))

PagePort = Annotated[int, typer.Option(help="Port of the status page. 0 picks a free port.", min=0, max=65535)]


@dataclass(frozen=True)
class LeadFlags:
    """The command-line options that `up` and `synchronizer` share for running a synchronizer."""

    page_host: Annotated[
        str | None, typer.Option(help="Address that the status page listens on (initially 127.0.0.1).")
    ] = "127.0.0.1"
    page_port: PagePort = 0
    page_names: Annotated[
        list[str] | None,
        typer.Option("--page-name", help="Host name of the page behind a proxy. Repeatable.", metavar="HOST"),
    ] = None
    price: Annotated[
        float | None,
        typer.Option(
            "--price-per-hour", help="Hourly price of one worker, for the cost on the status page.", min=0.0
        ),
    ] = None
    init: Annotated[Path | None, typer.Option(help="Safetensors file with the initial weights.")] = None
    checkpoints: Annotated[
        str | None,
        typer.Option(help="Folder or fsspec URL (s3://bucket/run) for checkpoints. Default (or ''): inside --dir."),
    ] = None
    payloads: Annotated[
        str | None,
        typer.Option(
            help="Separate, diskless server for contribution payloads: a URL, a port on the main server's host, "
            "memory (started by `up`, and its default), or none (use the main server).",
            metavar="SERVER",
        ),
    ] = ""
    drain_s: Annotated[
        float | None, typer.Option(help="Seconds to finish in-flight work after SIGTERM (initially 10).", min=0.0)
    ] = DRAIN_S
    journal_mb: Annotated[
        int | None,
        typer.Option(help="Size limit of the decision journal in --dir (initially 128). 0 disables it.", min=0),
    ] = LeadOptions.journal_mb
    event_log_mb: Annotated[
        int | None,
        typer.Option(
            "--tape-mb",
            help="Size limit of the event log, tape.jsonl and rotated files (initially 256). 0: unlimited.",
            min=0,
        ),
    ] = LeadOptions.event_log_mb
    archive_mb: Annotated[
        int | None,
        typer.Option(help="Size limit of the merge archive in --dir, for `replay merges`. 0 disables it.", min=0),
    ] = 0
    alert_url: Annotated[
        str | None,
        typer.Option(help="Webhook that receives JSON when a finding appears or is resolved.", metavar="https://…"),
    ] = None
    sinks: Annotated[
        list[str] | None,
        typer.Option(
            "--sink",
            help="Send metrics to tensorboard:FOLDER, wandb:PROJECT, trackio:PROJECT or mlflow:EXPERIMENT. "
            "Repeatable.",
            metavar="KIND:WHERE",
        ),
    ] = None

    def options(self, *, page: bool = True, public_url: str = "") -> LeadOptions:
        shown = PageOptions(
            host=self.page_host or PageOptions.host,
            port=self.page_port,
            names=tuple(self.page_names or ()),
            price_per_hour=self.price,
            public_url=public_url,
        )
        others = {f.name for f in fields(self)} & {f.name for f in fields(LeadOptions)} - {"sinks"}
        arguments = {name: getattr(self, name) for name in others}
        arguments["payloads"] = "" if self.payloads in (None, "none") else self.payloads
        return LeadOptions(shown if page else None, sinks=tuple(map(_sink, self.sinks or ())), **arguments)

    def options_of_up(self, directory: Path, public_url: str | None) -> LeadOptions:
        """Like `options`, with the run directory's previous values for omitted flags."""
        from anabranch.host.run_setup.remembered import Remembered
        from anabranch.host.services.publishing import is_mapped_port, parse_public_url

        before = Remembered(directory)
        published = parse_public_url(before.text("public-url", public_url))
        payloads = before.text("payloads", self.payloads, MEMORY)
        if is_mapped_port(published) and payloads == MEMORY and self.payloads is None:  # Its port is not mapped.
            payloads = ""
        alert_urls = before.several("alert-url", None if self.alert_url is None else [self.alert_url])
        return replace(
            self,
            page_host=before.address("page-host", self.page_host, "the status page is local"),
            page_names=before.several("page-name", self.page_names),
            price=before.number("price-per-hour", self.price, 0.0) or None,
            checkpoints=before.text("checkpoints", self.checkpoints) or None,
            payloads=payloads,
            drain_s=before.number("drain-s", self.drain_s, DRAIN_S),
            journal_mb=before.number("journal-mb", self.journal_mb, LeadOptions.journal_mb),
            event_log_mb=before.number("tape-mb", self.event_log_mb, LeadOptions.event_log_mb),
            archive_mb=before.number("archive-mb", self.archive_mb, LeadOptions.archive_mb),
            alert_url=next(iter(alert_urls), None),
            sinks=before.several("sink", self.sinks),
        ).options(public_url=published)


def _sink(text: str) -> str:
    """Expand the ~ in `tensorboard:~/logs`, which shells leave alone."""
    kind, separator, where = text.partition(":")
    if where.startswith("~"):
        return f"{kind}{separator}{folder(where)}"
    return text


def leads(**defaults: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Expand a command's `flags: LeadFlags` parameter into one option per field, with optional new `defaults`."""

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
        def typed(**arguments: Any) -> None:
            command(flags=LeadFlags(**{flag.name: arguments.pop(flag.name) for flag in flags}), **arguments)

        signature = inspect.signature(command, eval_str=True)
        own = [p.replace(kind=inspect.Parameter.KEYWORD_ONLY) for p in signature.parameters.values()]
        parameters = [*(parameter for parameter in own if parameter.name != "flags"), *flags]
        typed.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        typed.__annotations__ = {p.name: p.annotation for p in parameters}
        return typed

    return decorate
