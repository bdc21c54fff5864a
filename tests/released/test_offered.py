"""What earlier releases offered to people and programs is still there, and asks for nothing more.

`offered_N.json` belongs to the release that wrote format N. It has the commands with their options, the documented
imports with their parameters, the page's routes and the settings. An entry that an earlier file has is not repeated.

| format | 1       | 2       | 4       | 5       | 7       | 8       | 11      | 12      |
| commit | a6aec53 | 2068a87 | 4597efd | 6a51937 | 82296c0 | 706191b | 183aa5a | 5c1c81e |

`record.py` has written the later ones.
"""

import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import anabranch
from anabranch._version import VERSION
from tests.released import record
from tests.support import offers

FORMATS = [1, 2, 4, 5, 7, 8, 11, 12, *(release["format"] for release in record.recorded())]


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
    today = offers.without_imports()
    assert list(breaks(released(number, *today), today)) == []


def test_the_version_has_not_risen_without_a_record():
    newest = record.recorded()[-1]["version"]
    assert newest.split(".")[:2] == VERSION.split(".")[:2], "run `make record-release FORMAT=N`"


@pytest.mark.slow
@pytest.mark.parametrize("number", FORMATS, ids="format_{}".format)
def test_the_imports_of_a_release_are_still_offered(number):
    then = released(number, "api", "modules")
    modules = {name: {one: {} for one in vars(import_module(name))} for name in then["modules"]}
    assert list(breaks(then, {"api": offers.api(then["api"]), "modules": modules})) == []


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
