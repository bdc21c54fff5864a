"""Argument parsing shared by all commands: paths with `~`, and numbers with units as in settings (`values`)."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from copy import copy
from enum import Enum
from functools import wraps
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Literal, Optional, get_args, get_origin

import typer
from typer.core import TyperGroup
from typer.models import CommandFunctionType, ParameterInfo

from anabranch._util.values import folder, with_unit
from anabranch.cli import windows_limits
from anabranch.cli.help_text import COMMANDS, GroupedCommand, summary_of
from anabranch.queue.client.url import without_passwords

Command = Callable[..., Any]
_Complaint: Any = typer.BadParameter.__base__  # from click, or from typer's vendored copy


class Group(TyperGroup):
    """Lists the commands by purpose. Redacts passwords in usage errors, since an unexpected argument may be a URL."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        super(TyperGroup, self).format_help(ctx, formatter)  # Older releases of typer would draw their own panels.

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """The commands come before the options, which few users need."""
        for title, names in COMMANDS.items():
            with formatter.section(title):
                formatter.write_dl([(name, summary_of(self.commands[name].help or "")) for name in names.split()])
        records = [parameter.get_help_record(ctx) for parameter in self.get_params(ctx)]
        with formatter.section("Options"):
            formatter.write_dl(list(filter(None, records)))

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except _Complaint as error:
            error.message = without_passwords(error.message)
            raise


class Commands(typer.Typer):
    """Expands `Path` options, and accepts units for numeric options whose name has a unit suffix."""

    def command(self, name: str | None = None, **more: Any) -> Callable[[CommandFunctionType], CommandFunctionType]:
        return _decorator(super().command(name, cls=more.pop("cls", GroupedCommand), **more))

    def callback(self, **more: Any) -> Callable[[CommandFunctionType], CommandFunctionType]:
        return _decorator(super().callback(**more))


def _decorator(register: Callable[[Command], Command]) -> Callable[[CommandFunctionType], CommandFunctionType]:
    def decorate(function: CommandFunctionType) -> CommandFunctionType:
        register(_reading(function))
        return function

    return decorate


def _reading(function: Command) -> Command:
    signature = inspect.signature(function, eval_str=True)

    @wraps(function)
    def typed(**arguments: Any) -> Any:
        windows_limits.check_command(function.__name__)
        for name, parameter in signature.parameters.items():
            if parameter.default is None and arguments.get(name) in ([], ()):  # Older typer has no None for a list.
                arguments[name] = None
        return function(**{name: _plain(value) for name, value in arguments.items()})

    parameters = [
        parameter.replace(annotation=_for_old_typer(_with_unit(parameter.name, parameter.annotation)))
        for parameter in signature.parameters.values()
    ]
    typed.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    typed.__annotations__ = {p.name: p.annotation for p in parameters}
    return typed


def _for_old_typer(annotation: Any) -> Any:
    """Rewrite `X | None` as `Optional[X]` for typer below 0.12.4, and `Literal` as an enum for typer below 0.19."""
    arguments = get_args(annotation)
    if get_origin(annotation) is Annotated:
        kind, info = arguments
        return Annotated[_for_old_typer(kind), copy(info)]  # Without a copy, `typing` would reuse the equal original.
    if get_origin(annotation) is Literal:
        return Enum("Choice", {choice: choice for choice in arguments}, type=str)
    if NoneType in arguments:
        [kind] = [argument for argument in arguments if argument is not NoneType]
        return Optional[_for_old_typer(kind)]  # noqa: UP045
    return annotation


def _plain(value: object) -> object:
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Path):
        return folder(value)
    return value


def _with_unit(name: str, annotation: Any) -> Any:
    """Add a unit-aware parser to a numeric annotation if `name` has a unit suffix."""
    if get_origin(annotation) is Annotated:
        kind, *infos = get_args(annotation)
    else:
        kind = annotation
        infos = []
    number = next((of for of in (int, float) if of in (kind, *get_args(kind))), None)
    if number is None or not _has_unit(name) or not infos or not isinstance(infos[0], ParameterInfo):
        return annotation
    info = copy(infos[0])
    info.parser = _parser(name, number, info.min)
    info.metavar = info.metavar or number.__name__.upper()
    return Annotated[kind, info]


def _has_unit(name: str) -> bool:
    return with_unit(name, "1") != "1"


def _parser(name: str, number: type[int] | type[float], least: float | None) -> Callable[[Any], float]:
    def parse(value: Any) -> float:
        try:
            read = number(with_unit(name, value))  # type: ignore[arg-type, call-overload]
        except ValueError as error:
            raise typer.BadParameter(f"{value!r}: {error}") from None
        if least is not None and read < least:
            raise typer.BadParameter(f"{value!r} is below {least:g}")
        return read

    return parse
