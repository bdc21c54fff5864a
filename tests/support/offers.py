"""Describes what this release offers to people and programs, in the form of `tests/released/offered_N.json`."""

import inspect
import json
from functools import cache
from importlib import import_module
from pathlib import Path

import typer

from anabranch.cli import app
from anabranch.orchestrator.web import app as page
from anabranch.spec import RunSpec


def commands_below(command, path):
    options = {}
    for parameter in command.params:
        for name in (*parameter.opts, *parameter.secondary_opts):
            described = {"required": parameter.required, "flag": bool(getattr(parameter, "is_flag", False))}
            options[name if name.startswith("-") else f"<{name}>"] = described
    found = {path: options}
    for name, below in getattr(command, "commands", {}).items():
        found |= commands_below(below, f"{path} {name}")
    return found


@cache
def commands():
    return commands_below(typer.main.get_command(app), "anabranch")


def parameters_of(function):
    try:
        parameters = inspect.signature(function).parameters
    except (TypeError, ValueError):  # It is not callable, or is built in.
        return None
    return {
        name: {
            "kind": one.kind.name,
            "required": one.default is one.empty and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD),
        }
        for name, one in parameters.items()
        if name != "self"
    }


def signature_of(thing):
    if inspect.isclass(thing):
        members = {name: parameters_of(one) for name, one in inspect.getmembers(thing) if not name.startswith("_")}
        return {"class": members, "init": parameters_of(thing)}
    return {"call": parameters_of(thing)} if callable(thing) else {}


def api(paths):
    found = {}
    for path in paths:
        module, _, name = path.rpartition(".")
        if hasattr(imported := import_module(module), name):
            found[path] = signature_of(getattr(imported, name))
    return found


def routes():
    paths = json.loads(Path(page.__file__).with_name("openapi.json").read_text())["paths"]
    return [f"{method.upper()} {path}" for path, methods in paths.items() for method in methods]


def settings():
    for section, field in RunSpec.model_fields.items():
        yield section
        yield from (f"{section}.{name}" for name in getattr(field.annotation, "model_fields", ()))


def without_imports():
    """Return the commands, the page's routes and the settings."""
    return {
        "commands": commands(),
        "routes": {one: {} for one in routes()},
        "settings": {one: {} for one in settings()},
    }
