"""deploy/ and compose.yaml: services that systemd and Docker start. What docs/join.md tells to type is typed in
tests/docs/test_docs_run.py."""

from __future__ import annotations

import configparser
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from anabranch.cli import app

ROOT = Path(__file__).parents[2]
UNITS = sorted((ROOT / "deploy").glob("*.service"))


def drain_s(words: list[str]) -> float:
    """What leaving may take, 10 s by default."""
    return float(words[words.index("--drain-s") + 1]) if "--drain-s" in words else 10.0


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_a_unit_starts_a_command_that_exists_and_leaves_it_time_to_leave(unit: Path) -> None:
    # systemd repeats keys; what is looked at here comes once
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.optionxform = str
    parser.read_string(unit.read_text())
    service = parser["Service"]
    program, command, *words = shlex.split(service["ExecStart"])
    assert program.endswith("/anabranch")
    shown = CliRunner().invoke(app, [command, "--help"])
    assert shown.exit_code == 0
    assert all(word in shown.output for word in words if word.startswith("--"))
    assert int(service["TimeoutStopSec"]) >= 20 + drain_s(words)
    assert service["User"] != "root"
    assert service["NoNewPrivileges"] == "yes"
    assert "PASSWORD" not in service["ExecStart"], "not where ps shows it"


def test_a_worker_keeps_text_where_it_may_write() -> None:
    """`ProtectHome=read-only`, and tokens of text lie in ~/.cache by default."""
    unit = (ROOT / "deploy" / "anabranch-worker@.service").read_text()
    assert "ProtectHome=read-only" in unit
    [name] = re.findall(r"^CacheDirectory=(.+)$", unit, re.MULTILINE)
    assert f"\nEnvironment=XDG_CACHE_HOME=/var/cache/{name}\n" in unit


def test_containers_have_time_to_leave() -> None:
    """Docker's own 10 s are what draining alone may take."""
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    ours = {name: service for name, service in services.items() if "build" in service}
    assert set(ours) == {"orchestrator", "worker", "evaluator"}
    for name, service in ours.items():
        number, unit = re.fullmatch(r"(\d+)(s|m)", service["stop_grace_period"]).groups()
        assert int(number) * {"s": 1, "m": 60}[unit] >= 20 + drain_s(service["command"]), name


def test_what_skypilot_starts_is_a_command() -> None:
    task = yaml.safe_load((ROOT / "deploy" / "skypilot.yaml").read_text())
    [line] = re.findall("^.*/anabranch .*$", task["run"], re.MULTILINE)
    program, command, *words = shlex.split(line)
    assert program.endswith("/anabranch")
    shown = CliRunner().invoke(app, [command, "--help"])
    assert all(word in shown.output for word in words if word.startswith("--"))
    assert task["resources"]["infra"] == words[words.index("--spot") + 1]
    assert task["secrets"] == {"ANABRANCH_URL": None}, "asked for, and nowhere in the file"


@pytest.mark.parametrize(("worker", "status"), [("exit 0", 0), ("exit 2", 2), ('sh -c "$last"  # a notice', 0)])
def test_skypilot_does_not_take_a_notice_for_the_end(tmp_path: Path, worker: str, status: int) -> None:
    """A task that ended with status 0 is not given another machine."""
    run = yaml.safe_load((ROOT / "deploy" / "skypilot.yaml").read_text())["run"]
    slept = tmp_path / "slept"
    for name, does in {
        "anabranch/bin/anabranch": f"for last; do :; done; {worker}",
        "bin/sleep": f"echo $1 >> {slept}",
    }.items():
        program = tmp_path / name
        program.parent.mkdir(parents=True)
        program.write_text(f"#!/bin/sh\n{does}\n")
        program.chmod(0o700)
    environment = {"HOME": str(tmp_path), "TMPDIR": str(tmp_path), "PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    assert subprocess.run(["bash", "-c", run], env=environment, check=False).returncode == status
    assert ("infinity" in slept.read_text().split()) == ("notice" in worker)


def test_both_sides_have_a_unit() -> None:
    assert [path.name for path in UNITS] == ["anabranch-up.service", "anabranch-worker@.service"]
