"""What earlier releases offered to people and programs is still there: commands with their options, what documents
import with its parameters, the page's routes, settings. `offered_1.json` has them as of 0.1.0 (commit a6aec53),
and the files 2, 4 and 7 have the entries that were new or changed at commits 2068a87, 4597efd and 82296c0.
"""

import inspect
import json
from importlib import import_module
from pathlib import Path

import pytest
import typer

from anabranch.cli import app
from anabranch.orchestrator.web import app as page
from anabranch.spec import RunSpec

OFFERED = [json.loads(path.read_text()) for path in sorted(Path(__file__).parent.glob("offered_*.json"))]
ROUTES = json.loads(Path(page.__file__).with_name("openapi.json").read_text())["paths"]


def offered(section):
    return [pytest.param(*entry, id=entry[0]) for release in OFFERED for entry in release.get(section, {}).items()]


def command(path):
    found = typer.main.get_command(app)
    for name in path.split()[1:]:
        found = found.commands[name]
    return found


@pytest.mark.parametrize(("path", "options"), offered("commands"))
def test_every_command_has_its_options(path, options):
    parameters = command(path).params
    names = {
        name if name.startswith("-") else f"<{name}>" for p in parameters for name in (*p.opts, *p.secondary_opts)
    }
    assert set(options) <= names
    required = {name for p in parameters if p.required for name in p.opts}
    assert required <= {name.strip("<>") for name in options}, "a new one that has to be given"


@pytest.mark.parametrize(("path", "parts"), offered("imports"))
def test_every_import_has_its_parameters(path, parts):
    module, _, name = path.rpartition(".")
    thing = getattr(import_module(module), name)
    for part, wanted in parts.items():
        found = getattr(thing, part) if part else thing
        if wanted is None:
            continue
        parameters = inspect.signature(found).parameters
        anything = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
        assert anything or set(wanted) <= parameters.keys(), part
        new = {
            n
            for n, p in parameters.items()
            if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)
        }
        assert new - {"self"} <= set(wanted), f"{part}: a new one that has to be given"


@pytest.mark.parametrize(("name", "names"), offered("modules"))
def test_every_module_that_loops_import_has_its_names(name, names):
    assert set(names) <= vars(import_module(name)).keys()


def test_every_route_answers():
    described = {f"{method.upper()} {path}" for path, methods in ROUTES.items() for method in methods}
    assert {route for release in OFFERED for route in release["routes"]} <= described


def test_every_setting_is_known():
    for key in (key for release in OFFERED for key in release["settings"]):
        section, _, name = key.partition(".")
        field = RunSpec.model_fields[section]
        assert not name or name in field.annotation.model_fields, key
