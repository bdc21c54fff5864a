"""What keeps the oldest supported versions working, where lint cannot. `make test-oldest` runs those versions."""

import ast
import json
import math
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement

from anabranch._util.compat import tomllib
from anabranch._version import OLDEST_PYTHON, OLDEST_TORCH
from anabranch.cli import typer_check
from anabranch.errors import UsageError
from anabranch.hook.startup import sitecustomize
from anabranch.queue.protocol import host, messages

ROOT = Path(__file__).parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def test_every_place_names_the_same_floors():
    python = "{}.{}".format(*OLDEST_PYTHON)
    assert PYPROJECT["project"]["requires-python"] == f">={python}"
    assert PYPROJECT["tool"]["mypy"]["python_version"] == python
    assert PYPROJECT["tool"]["ruff"]["target-version"] == "py{}{}".format(*OLDEST_PYTHON)
    assert f"OLDEST_PYTHON := {python}\n" in (ROOT / "Makefile").read_text()
    assert sitecustomize.OLDEST_PYTHON == OLDEST_PYTHON
    assert "torch>={}.{}".format(*OLDEST_TORCH) in PYPROJECT["project"]["optional-dependencies"]["worker"]


@pytest.mark.parametrize(
    "pin", ["numpy==1.23.5", "pydantic==2.5.3", "rich==12.6.0", "typer==0.9.0", "safetensors==0.3.1", "numba==0.56.4"]
)
def test_a_usual_version_stays_installed(pin):
    name, version = pin.split("==")
    [requirement] = [one for one in map(Requirement, PYPROJECT["project"]["dependencies"]) if one.name == name]
    assert version in requirement.specifier


def imported_on_loading(path):
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_the_programs_on_a_machine_and_the_hook_need_no_backport():
    """They run where our dependencies are not installed."""
    waiting = [*(ROOT / "anabranch/launch/ssh/remote").glob("*.py"), Path(sitecustomize.__file__)]
    seen = set(waiting)
    needed = set()
    while waiting:
        for module in imported_on_loading(waiting.pop()):
            needed.add(module.partition(".")[0])
            path = ROOT / f"{module.replace('.', '/')}.py"
            if path.exists() and path not in seen:
                seen.add(path)
                waiting.append(path)
    assert ROOT / "anabranch/_util/compat.py" not in seen
    assert needed - (sys.stdlib_module_names - {"tomllib"}) == {"anabranch"}


def test_every_message_with_later_fields_can_omit_them():
    """Otherwise it would send them to releases that refuse unknown fields."""
    bodies = [one for one in vars(messages).values() if isinstance(one, type) and hasattr(one, "model_fields")]
    extended = [body for body in bodies if messages._later_fields(body)]
    assert messages.Call in extended
    assert [body for body in extended if not issubclass(body, messages._Extended)] == []


def test_a_loss_that_is_not_finite_reaches_the_host():
    class Probe(host._HostMessageBase):
        losses: list[float]

    text = Probe(losses=[math.inf, math.nan]).model_dump_json()
    assert json.dumps(Probe.model_validate_json(text).losses) == "[Infinity, NaN]"


def test_an_old_typer_is_refused_only_beside_a_click_that_breaks_it(monkeypatch):
    monkeypatch.setattr(typer_check.typer, "__version__", "0.12.5")
    monkeypatch.setattr(typer_check, "metadata", SimpleNamespace(version={"click": "8.1.7"}.get))
    typer_check.require_typer(typer_check.READS_FLAGS)
    monkeypatch.setattr(typer_check, "metadata", SimpleNamespace(version={"click": "8.3.0"}.get))
    with pytest.raises(UsageError, match=r"typer 0\.12\.5 .* click 8\.3\.0"):
        typer_check.require_typer(typer_check.READS_FLAGS)
