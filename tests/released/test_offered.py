"""What earlier releases offered to people and programs is still there, and asks for nothing more.

`offered_N.json` belongs to the release that wrote format N. It has the commands with their options, the documented
imports with their parameters, the page's routes and the settings. An entry that an earlier file has is not repeated.

| format | 1       | 2       | 4       | 5       | 7       | 8       | 11      | 12      |
| commit | a6aec53 | 2068a87 | 4597efd | 6a51937 | 82296c0 | 706191b | 183aa5a | 5c1c81e |
"""

import inspect
import json
import subprocess
import sys
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest
import typer

import anabranch
from anabranch.cli import app
from anabranch.orchestrator.web import app as page
from anabranch.spec import RunSpec

FORMATS = [1, 2, 4, 5, 7, 8, 11, 12]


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


def breaks(old, new, path=""):
    """Yield whatever would stop a program that was written for `old`."""
    for key, then in old.items():
        here = f"{path} {key}".strip()
        if key not in new:
            yield f"gone: {here}"
        elif isinstance(then, dict):
            yield from breaks(then, new[key], here) if isinstance(new[key], dict) else [f"changed: {here}"]
        elif key == "required" and new[key] and not then:
            yield f"now required: {path}"
        elif key in ("flag", "kind") and then is not None and new[key] not in (then, "POSITIONAL_OR_KEYWORD"):
            yield f"passed differently: {path}"
    for key, now in new.items():
        if key not in old and isinstance(now, dict) and now.get("required") is True:
            yield f"new and required: {path} {key}"


def released(number, *sections):
    offered = json.loads(Path(__file__).with_name(f"offered_{number}.json").read_text())
    return {section: offered.get(section, {}) for section in sections}


@pytest.mark.parametrize("number", FORMATS, ids="format_{}".format)
def test_the_commands_routes_and_settings_of_a_release_are_still_offered(number):
    today = {
        "commands": commands(),
        "routes": {one: {} for one in routes()},
        "settings": {one: {} for one in settings()},
    }
    assert list(breaks(released(number, *today), today)) == []


@pytest.mark.slow
@pytest.mark.parametrize("number", FORMATS, ids="format_{}".format)
def test_the_imports_of_a_release_are_still_offered(number):
    then = released(number, "api", "modules")
    modules = {name: {one: {} for one in vars(import_module(name))} for name in then["modules"]}
    assert list(breaks(then, {"api": api(then["api"]), "modules": modules})) == []


def run_remote_program(words, request):
    command = [sys.executable, "-m", *words]
    finished = subprocess.run(command, input=json.dumps(request) + "\n", capture_output=True, text=True, check=True)
    return json.loads(finished.stdout)


@pytest.mark.processes
def test_the_keeper_runs_under_the_name_that_release_0_12_gave_it(tmp_path):
    request = {"place": str(tmp_path), "launch": "unknown", "offset": 0}
    answer = run_remote_program(["anabranch.commands.fleet.remote.keeper"], request)
    assert answer == {"end": {"status": None}}


@pytest.mark.processes
def test_the_folder_program_runs_under_the_name_that_release_0_12_gave_it():
    request = {"hosts": [], "port": 1, "certificate": ""}
    assert run_remote_program(["anabranch.commands.fleet.remote.folder", "reach"], request) == ""


def test_the_optimizer_keeps_the_name_that_identifies_its_state_on_the_wire():
    assert f"{anabranch.Muon.__module__}.{anabranch.Muon.__qualname__}" == "anabranch.workers.muon.Muon"


OPTIONAL, REQUIRED = ({"kind": "POSITIONAL_OR_KEYWORD", "required": one} for one in (False, True))


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ({"a": OPTIONAL, "b": OPTIONAL}, []),
        ({"b": OPTIONAL}, ["gone: call a"]),
        ({"a": REQUIRED}, ["now required: call a"]),
        ({"a": OPTIONAL, "b": REQUIRED}, ["new and required: call b"]),
        ({"a": OPTIONAL | {"kind": "KEYWORD_ONLY"}}, ["passed differently: call a"]),
        (None, ["changed: call"]),
    ],
)
def test_the_comparison_names_what_breaks_a_program(parameters, expected):
    assert list(breaks({"call": {"a": OPTIONAL}}, {"call": parameters})) == expected
