"""What keeps the oldest supported versions working, where lint cannot. `make test-oldest` runs those versions."""

import ast
import json
import math
import sys
import tomllib
from pathlib import Path

from anabranch._version import OLDEST_PYTHON, OLDEST_TORCH
from anabranch.hook.startup import sitecustomize
from anabranch.queue.protocol import host

ROOT = Path(__file__).parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def test_every_place_names_the_same_floors():
    python = "{}.{}".format(*OLDEST_PYTHON)
    assert PYPROJECT["project"]["requires-python"] == f">={python}"
    assert (ROOT / ".python-version").read_text() == f"{python}\n"
    assert sitecustomize.OLDEST_PYTHON == OLDEST_PYTHON
    assert "torch>={}.{}".format(*OLDEST_TORCH) in PYPROJECT["project"]["optional-dependencies"]["worker"]


def imported_on_loading(path):
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_the_programs_on_a_machine_and_the_hook_need_only_the_standard_library():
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
    assert needed - sys.stdlib_module_names == {"anabranch"}


def test_a_loss_that_is_not_finite_reaches_the_host():
    class Probe(host._HostMessageBase):
        losses: list[float]

    text = Probe(losses=[math.inf, math.nan]).model_dump_json()
    assert json.dumps(Probe.model_validate_json(text).losses) == "[Infinity, NaN]"
