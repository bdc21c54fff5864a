"""The command line: help, version, settings, and errors that are one line."""

from __future__ import annotations

import errno
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, NoReturn

import pytest
import redis
import typer
import typer.main
from redis.exceptions import ResponseError
from typer.testing import CliRunner

from anabranch import cli
from anabranch._version import VERSION
from anabranch.admin import operate
from anabranch.cli import common
from anabranch.cli.errors import one_line
from anabranch.cli.lead_flags import LeadFlags
from anabranch.cli.reading import Commands
from anabranch.cli.workers import task_options
from anabranch.errors import UsageError
from anabranch.host.run_setup.definition import run_in
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord
from anabranch.settings import load_spec
from anabranch.spec import RunSpec
from tests.conftest import ServerFactory
from tests.support.wait import PATIENCE_S

COMMANDS = sorted(typer.main.get_command(cli.app).commands)


def invoke(*words: str) -> str:
    result = CliRunner().invoke(cli.app, list(words))
    assert result.exit_code == 0, result.output
    return result.output


def test_the_version() -> None:
    assert invoke("--version") == f"anabranch {VERSION}\n"


@pytest.mark.processes
def test_it_can_be_run_as_a_module() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "anabranch", "--version"],
        capture_output=True,
        text=True,
        check=True,
        timeout=PATIENCE_S,
    )
    assert done.stdout == f"anabranch {VERSION}\n"


@pytest.mark.processes
def test_a_terminal_that_lacks_a_character_gets_the_rest() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "anabranch", "report", "--help"],
        capture_output=True,
        check=True,
        timeout=PATIENCE_S,
        env={**os.environ, "PYTHONIOENCODING": "latin-1"},
    )
    assert b"RUN?" in done.stdout


@pytest.mark.parametrize("name", [flag.name for flag in fields(LeadFlags)])
def test_what_is_typed_reaches_whoever_leads(name: str) -> None:
    typed = f"what was typed for {name}"
    assert typed in repr(LeadFlags(**{name: [typed]}).options())


def test_without_a_word_it_explains_itself() -> None:
    result = CliRunner().invoke(cli.app, [])
    assert "anabranch demo" in result.output


def test_the_commands_are_those_we_know() -> None:
    known = (
        "acl admit attach calibrate chaos checkpoint checkpoints demo doctor drain drop evaluator events export "
        "gpu-check hours invitations invite jobs launch merger pause preview remove replay report "
        "restore resume revoke runs sample set share simulate status stop synchronizer up url "
        "worker workers"
    )
    assert known.split() == COMMANDS


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_explains_itself(command: str) -> None:
    shown = invoke(command, "--help")
    assert "Usage:" in shown
    assert len(shown.splitlines()) > 4


def test_every_option_and_argument_has_a_help_text() -> None:
    commands = [typer.main.get_command(cli.app)]
    for command in commands:
        commands += getattr(command, "commands", {}).values()
        assert [parameter.name for parameter in command.params if not parameter.help] == [], command.name


# --- settings ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["up", "synchronizer"])
def test_print_config_shows_what_is_in_force(command: str, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text("[rounds]\nquorum = 3\ninner_steps = 48\n")
    shown = invoke(command, "--spec", str(file), "--set", "rounds.quorum=5", "--print-config")
    printed = tmp_path / "printed.toml"
    printed.write_text(shown)
    spec = load_spec(printed, environment={})
    assert spec == load_spec(file, overrides=["rounds.quorum=5"], environment={})
    assert (spec.rounds.quorum, spec.rounds.inner_steps) == (5, 48)


def test_print_config_without_anything_prints_the_defaults(tmp_path: Path) -> None:
    printed = tmp_path / "run.toml"
    printed.write_text(invoke("synchronizer", "--print-config"))
    assert load_spec(printed, environment={}) == RunSpec()


# --- errors -----------------------------------------------------------------------------------------------

Fail = Callable[..., str]


@pytest.fixture
def failing(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Fail]:
    """Run a command line that fails; returns its one line on standard error."""

    def leave(status: int) -> NoReturn:
        raise SystemExit(status)

    def fail(*words: str) -> str:
        monkeypatch.setattr(sys, "argv", ["anabranch", *words])
        monkeypatch.setattr(cli.os, "_exit", leave)
        with pytest.raises(SystemExit) as ended:
            cli.main()
        output = capsys.readouterr()
        assert ended.value.code == 2
        assert output.out == ""
        lines = output.err.splitlines()
        assert len(lines) == 1, output.err
        assert lines[0].startswith("anabranch: ")
        return lines[0]

    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield fail
    for number, handler in handlers.items():  # members install their own
        signal.signal(number, handler)


@pytest.mark.processes
def test_a_log_of_objects_has_no_other_lines(nobody: str) -> None:
    def last_line(*command: str) -> dict[str, Any]:
        done = subprocess.run([sys.executable, *command], capture_output=True, text=True, timeout=PATIENCE_S)
        assert done.stdout == ""
        return [json.loads(line) for line in done.stderr.splitlines()][-1]

    refused = last_line("-m", "anabranch", "--log-format", "json", "status", nobody)
    assert (refused["level"], refused["run"]) == ("error", "run")
    assert "is the server running" in refused["message"]
    failed = last_line("-c", "from anabranch.cli import logs; logs.begin('json', debug=False); {}['a fault of ours']")
    assert failed["level"] == "critical"
    assert failed["traceback"].endswith("KeyError: 'a fault of ours'")


def test_ctrl_c_is_no_error(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def interrupted() -> NoReturn:
        raise KeyboardInterrupt

    monkeypatch.setattr(cli, "app", interrupted)
    with pytest.raises(SystemExit) as ended:
        cli.main()
    assert ended.value.code == 130
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize("command", ["worker", "evaluator", "status", "stop", "pause", "synchronizer"])
def test_a_wrong_url_is_one_line(failing: Fail, command: str) -> None:
    assert "scheme 'http' is not redis" in failing(command, "http://host/0")


@pytest.mark.parametrize("command", ["worker", "evaluator", "status", "stop"])
def test_a_server_that_is_not_there_is_one_line(failing: Fail, command: str, nobody: str) -> None:
    assert "is the server running" in failing(command, nobody)


def test_a_run_is_removed_once_somebody_says_so(
    failing: Fail, monkeypatch: pytest.MonkeyPatch, run_url: str, run_name: str
) -> None:
    url, stands = RunUrl.parse(run_url), f"run {run_name}: not begun, 0 tokens merged"
    with redis.Redis.from_url(url.server) as client:
        client.set(Keys(run_name).spec, RunRecord(RunSpec(name=run_name), None).pack())
        said = failing("remove", run_url)
        assert stands in said
        assert said.endswith("Cannot ask for confirmation without a terminal: pass --yes")
        monkeypatch.setattr(
            "anabranch.cli.operators.sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True))
        )
        refused = CliRunner().invoke(cli.app, ["remove", run_url], input="n\n")
        assert stands in refused.output
        assert isinstance(refused.exception, UsageError)
        assert client.exists(Keys(run_name).spec)
        agreed = CliRunner().invoke(cli.app, ["remove", run_url], input="y\n")
        assert f"run {run_name} is removed from the server" in agreed.output
        assert not client.exists(Keys(run_name).spec)


def test_no_url_at_all_is_one_line(failing: Fail, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    monkeypatch.chdir(tmp_path)
    assert "no run URL: give redis" in failing("synchronizer")


def test_a_run_directory_stands_for_its_url(
    failing: Fail, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, nobody: str
) -> None:
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    monkeypatch.chdir(tmp_path)
    assert "not a run directory" in failing("status", str(tmp_path))
    for folder in (tmp_path / "mine", tmp_path / common.RUN_DIR):
        folder.mkdir(parents=True)
        (folder / "url").write_text(nobody + "\n")
    assert "is the server running" in failing("status", "mine")
    assert "is the server running" in failing("status")
    assert "is the server running" in failing("drain", "mine", "somebody")
    assert "is the server running" in failing("drain", "somebody")


def test_the_usual_options_come_first_and_the_others_in_groups() -> None:
    shown = invoke("worker", "--help")
    titles = re.findall(r"^(\w.*):$", shown, re.MULTILINE)
    assert titles[:2] == ["Arguments", "Options"]
    assert "Training alongside inference" in titles
    usual = shown.split("\nOptions:")[1].split("\n\n")[0]
    assert re.findall(r"^  (--\S+)", usual, re.MULTILINE) == [
        "--name",
        "--label",
        "--device",
        "--duty",
        "--batch",
        "--data",
        "--help",
    ]


def test_the_url_alone_is_for_scripts(nobody: str, tmp_path: Path) -> None:
    url = f"{nobody}?run=a"
    (tmp_path / "url").write_text(url + "\n")
    assert invoke("url", str(tmp_path), "--bare") == f"{url}\n" == invoke("url", url, "--bare")
    assert invoke("url", str(tmp_path)) == f"ANABRANCH_URL='{url}' anabranch worker\n"
    quoted = "redis://:it's@127.0.0.1:1/0?run=a"
    assert shlex.split(invoke("url", quoted)) == [f"ANABRANCH_URL={quoted}", "anabranch", "worker"]


def test_the_url_is_found_where_other_commands_find_it(
    nobody: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    RunDirectory(common.RUN_DIR).write("url", f"{nobody}?run=at-home")
    assert invoke("url", "--bare") == f"{nobody}?run=at-home\n"
    monkeypatch.setenv("ANABRANCH_URL", f"{nobody}?run=set")
    assert invoke("url", "--bare") == f"{nobody}?run=set\n"
    assert invoke("url", "--dir", str(common.RUN_DIR), "--bare") == f"{nobody}?run=at-home\n"


def test_a_folder_stands_for_a_url_in_any_alphabet(tmp_path: Path) -> None:
    url = "redis://:pässwort@127.0.0.1:1/0?run=a"
    RunDirectory(tmp_path).write("url", url)
    assert invoke("url", str(tmp_path), "--bare") == f"{url}\n"
    assert run_in(tmp_path) == "a"


@pytest.mark.parametrize(("folder", "name"), [("mine", "mine"), ("my run", "run")])
def test_a_run_is_called_like_its_folder(folder: str, name: str, tmp_path: Path) -> None:
    assert f'name = "{name}"' in invoke("up", "--dir", str(tmp_path / folder), "--print-config")


def test_a_run_that_up_keeps_and_does_not_run_is_said_to_have_stopped(
    failing: Fail, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, nobody: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (Path("my runs") / "data").mkdir(parents=True)
    Path("my runs", "url").write_text(nobody + "\n")
    for words in (("status", "my runs"), ("pause", "my runs"), ("events", "--follow", "my runs")):
        said = failing(*words)
        assert re.search(r"stopped at \d{4}-\d\d-\d\d \d\d:\d\d; `anabranch up --dir 'my runs'` continues it$", said)


def test_where_only_encryption_is_gone_the_server_itself_is_asked(tmp_path: Path, nobody: str) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "url").write_text(f"{nobody}?run=mine\n")
    with socket.create_server(("127.0.0.1", 0)) as listening:
        beside = f"redis://127.0.0.1:{listening.getsockname()[1]}/0?run=mine"
        (tmp_path / "server-url").write_text(f"{beside}\n")
        assert common.running_url(str(tmp_path)) == RunUrl.parse(beside)
        (tmp_path / "url").write_text(f"{beside}\n")
        (tmp_path / "server-url").unlink()
        assert common.running_url(str(tmp_path)) == RunUrl.parse(beside)
    (tmp_path / "url").write_text(f"{nobody}?run=mine\n")
    with pytest.raises(UsageError, match=r"run 'mine' stopped at .*; `anabranch up --dir "):
        common.running_url(str(tmp_path))


def test_on_a_machine_that_came_to_another_network_the_server_itself_is_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "url").write_text("redis://10.0.0.7:7000/0?run=mine\n")
    there = {"10.0.0.7": TimeoutError}

    def connect(address: tuple[str, int], timeout: float) -> Any:
        if address[0] in there:
            raise there[address[0]]
        return nullcontext()

    monkeypatch.setattr(socket, "create_connection", connect)
    assert common.running_url(str(tmp_path)).hosts == (("10.0.0.7", 7000),)
    (tmp_path / "server-url").write_text("redis://127.0.0.1:7001/0?run=mine\n")
    assert common.running_url(str(tmp_path)).hosts == (("127.0.0.1", 7001),)
    there["127.0.0.1"] = ConnectionRefusedError
    assert common.running_url(str(tmp_path)).hosts == (("10.0.0.7", 7000),)


def test_a_folder_that_is_not_there_is_said_to_be_missing(failing: Fail) -> None:
    assert "runs/mien: no such folder, and not a run URL" in failing("status", "runs/mien")


def test_advice_has_the_address_that_was_typed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ANABRANCH_URL", "redis://:secret@host/0?run=a")
    given = ("", "redis://:secret@host/0?run=a", "my runs", "redis://host:1/0?run=a", "redis://:secret@host/0?run=b")
    assert [common.typed_address(text) for text in given] == ["", "", "'my runs'", "'redis://host:1/0?run=a'", "URL"]


def test_a_misspelt_run_is_no_success(run_url: str) -> None:
    result = CliRunner().invoke(cli.app, ["status", run_url])
    assert result.exit_code == 2
    assert "on this server; there" in result.output


def test_without_a_terminal_watching_prints_a_line_at_a_time(monkeypatch: pytest.MonkeyPatch, run_url: str) -> None:
    pauses = iter([None, None])

    def sleep(seconds: float) -> None:
        if next(pauses, "over") == "over":
            raise KeyboardInterrupt

    monkeypatch.setattr("anabranch.cli.operators.time.sleep", sleep)
    first, finding, *others = invoke("status", "--watch", run_url).splitlines()
    assert re.match(r"\d\d:\d\d:\d\d  no run", first)
    assert "  ! no run" in finding
    assert len(others) == 2, "a finding is said once"


@pytest.mark.processes
def test_with_debug_an_error_has_its_traceback(monkeypatch: pytest.MonkeyPatch, nobody: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "anabranch", "--debug", "status", nobody],
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 1
    assert "Traceback" in done.stderr


@pytest.mark.processes
def test_lines_for_log_collectors_are_json(capsys: pytest.CaptureFixture[str]) -> None:
    program = (
        "import logging; from anabranch.cli import logs; logs.begin('json', debug=False); logs.about(run='mine');"
        "logging.getLogger('x').warning('%s left', 'é', extra={'member': 'é', 'round': 3});"
        "logging.getLogger('x').debug('nobody hears that');"
        "logging.getLogger('httpx').info('nor that');"
        "logging.getLogger('x').error('it failed', exc_info=ValueError('why'))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    line, failure = map(json.loads, done.stderr.splitlines())
    assert failure["traceback"].endswith("ValueError: why")
    assert line.pop("time") > 0
    assert line == {"level": "warning", "logger": "x", "message": "é left", "run": "mine", "member": "é", "round": 3}


def test_a_wrong_password_is_one_line(failing: Fail, server_factory: ServerFactory) -> None:
    server = server_factory(password="right")
    line = failing("status", server.url.replace("right", "wrong"))
    assert "user:password@" in line
    assert "wrong" not in line.replace("wrong number", "").replace("WRONGPASS", "")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--set", "rounds.quorums=2"], "rounds.quorums = 2: unknown key; allowed here: "),
        (["--set", "rounds.quorum"], "expected section.key=value"),
        (["--set", "rounds.quorum=many"], "rounds.quorum"),
        (["--set", "rounds.fragments=900"], "in_flight × inner_steps"),
        (["--spec", "nowhere.toml"], "no such file"),
        (["--spec", "."], "--spec ."),
    ],
)
def test_a_setting_that_cannot_be_is_one_line(failing: Fail, words: list[str], expected: str, nobody: str) -> None:
    assert expected in failing("synchronizer", nobody, *words, "--no-page")


def test_a_setting_that_cannot_change_is_one_line(failing: Fail, nobody: str) -> None:
    assert "cannot change at run time" in failing("set", nobody, "rounds.fragments=3")
    assert "expected section.key=value" in failing("set", nobody, "quorum")
    assert "expected section.key=value" in failing("set", nobody)
    assert "expected a URL and one section.key=value" in failing("set", nobody, "rounds.quorum=2", "rounds.quorum=3")


def test_a_setting_is_changed_where_the_environment_says(
    failing: Fail, monkeypatch: pytest.MonkeyPatch, nobody: str
) -> None:
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    monkeypatch.chdir("/")
    assert "no run URL" in failing("set", "rounds.quorum=2")
    monkeypatch.setenv("ANABRANCH_URL", nobody)
    assert "is the server running" in failing("set", "rounds.quorum=2")


def test_a_damaged_spec_file_is_one_line(failing: Fail, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text("[rounds\n")
    assert "not valid TOML" in failing("up", "--dir", str(tmp_path / "run"), "--spec", str(file))
    assert not (tmp_path / "run").exists()


def test_an_error_of_the_server_that_nobody_expected_is_one_line(
    failing: Fail, monkeypatch: pytest.MonkeyPatch, nobody: str
) -> None:
    async def surprise(*_: object) -> None:
        raise BaseExceptionGroup("of a task", [ResponseError("SURPRISE what is this")])

    monkeypatch.setattr(operate, "status", surprise)
    assert failing("status", nobody) == "anabranch: SURPRISE what is this"


@pytest.mark.parametrize("name", ["a b", "_", "x" * 65])
def test_a_name_that_cannot_be_is_one_line(failing: Fail, run_url: str, name: str) -> None:
    assert "--name" in failing("worker", run_url, "--name", name)


def test_no_line_repeats_a_password(failing: Fail) -> None:
    url = "redis://:hunter2@host/0"
    for words in (["drain", url, "a", "b"], ["set", url], ["sample", url]):
        assert "hunter2" not in failing(*words)
    said = CliRunner().invoke(cli.app, ["status", url, url]).output
    assert "unexpected extra argument" in said
    assert "redis://:***@host/0" in said


def test_paths_and_units_are_read_alike_in_all_options(monkeypatch, tmp_path):
    """Also where no shell replaced the ~, as in --dir=~/runs."""
    seen, app = {}, Commands()

    @app.command()
    def command(
        where: Annotated[list[Path], typer.Argument()],
        folder: Annotated[Path, typer.Option()] = Path("~/x"),
        drain_s: Annotated[float, typer.Option(min=1.0)] = 10.0,
        event_log_mb: Annotated[int, typer.Option(min=0)] = 5,
    ) -> None:
        seen.update(locals())

    monkeypatch.setenv("HOME", str(tmp_path))
    typed = CliRunner().invoke(app, ["~/a", "b", "--folder=~/runs", "--drain-s", "5 min", "--event-log-mb=2GB"])
    assert typed.exit_code == 0, typed.output
    assert seen["where"] == [tmp_path / "a", Path("b")]
    assert (seen["folder"], seen["drain_s"], seen["event_log_mb"]) == (tmp_path / "runs", 300.0, 2000)
    assert "'10 ms' is below 1" in CliRunner().invoke(app, ["a", "--drain-s=10 ms"]).output
    assert "expected a size" in CliRunner().invoke(app, ["a", "--event-log-mb=big"]).output


def test_what_a_machine_says_of_the_task_is_passed_on() -> None:
    given = task_options(Path("m"), Path("d"), lora=False, column="text")
    assert given == {"model": "m", "data": "d", "column": "text", "lora": False}
    assert task_options(None, None, None) == {}


def test_a_duty_cycle_beyond_one_is_one_line(failing: Fail, nobody: str) -> None:
    assert "--duty 2.0" in failing("worker", nobody, "--duty", "2")


def test_no_checkpoint_to_sample_from_is_one_line(failing: Fail, tmp_path: Path) -> None:
    assert "neither a checkpoint" in failing("sample", str(tmp_path))


def test_an_unknown_fault_point_is_one_line(failing: Fail, monkeypatch: pytest.MonkeyPatch, nobody: str) -> None:
    monkeypatch.setenv("ANABRANCH_FAIL_AT", "somewhere:1:kill")
    assert "fault point 'somewhere' is unknown" in failing("status", nobody)


@pytest.mark.processes
def test_one_line_in_a_process_of_its_own() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "anabranch", "status", "ftp://x"],
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(("given", "called"), [([], "obeyed"), (["--wait"], "obeyed"), (["--no-wait"], "command")])
def test_a_command_waits_for_what_comes_of_it_unless_it_is_told_not_to(monkeypatch, given, called):
    done = []

    def noting(name):
        async def note(url, action, *rest, **details):
            done.append((name, action))

        return note

    for name in ("obeyed", "command"):
        monkeypatch.setattr(operate, name, noting(name))
    result = CliRunner().invoke(cli.app, ["pause", "redis://127.0.0.1:1/0?run=r", *given])
    assert (result.exit_code, done) == (0, [(called, "pause")]), result.output


# --- what ends a command ----------------------------------------------------------------------------------

WITHOUT_EXTRAS = """
import sys
from anabranch.cli import app
from anabranch.cli.errors import one_line
sys.modules |= dict.fromkeys(("torch", "transformers", "peft"))
for command in sys.argv[1:]:
    try:
        app(command.split(), standalone_mode=False)
    except Exception as error:
        print(command.split()[0], one_line(error))
"""


@pytest.mark.processes
def test_a_plain_installation_says_what_a_command_needs_before_anything_starts(tmp_path: Path) -> None:
    away = "redis://127.0.0.1:0/0?run=x"  # no port: nothing is reached
    commands = [f"demo --dir {tmp_path}/run", f"worker {away}", f"evaluator {away}", f"sample {tmp_path}"]
    child = [sys.executable, "-c", WITHOUT_EXTRAS, *commands]
    python = Path(sys.executable).with_name("python")
    said = subprocess.check_output(
        child, text=True, env=os.environ | {"PATH": str(python.parent)}, timeout=PATIENCE_S
    )
    install = "in the Anabranch checkout, run: pip install '.[worker]'"
    needs = f"torch is not installed; {install}"
    seeks = f"{python} has no torch: activate the environment in which your script runs. Or, {install}"
    assert said.splitlines() == [f"demo {seeks}", f"worker {needs}", f"evaluator {needs}", f"sample {seeks}"]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (
            OSError(errno.EROFS, "Read-only file system", "/home/x/f"),
            "/home/x/f: Read-only file system; choose a writable folder",
        ),
        (OSError(errno.ENOSPC, "No space left on device"), "No space left on device; free some space"),
        (
            OSError(errno.ENOLCK, "No locks available", "/nfs/f"),
            "/nfs/f: No locks available; not supported by this file system",
        ),
        (
            OSError(errno.EACCES, "Permission denied", "f"),
            "f: Permission denied; choose a writable folder, or change its permissions",
        ),
        (OSError(errno.EPERM, "Not permitted", "f"), "f: Not permitted; choose a writable folder, or"),
        (OSError(errno.EMFILE, "Too many open files"), "Too many open files; raise the open file limit"),
        (OSError(errno.ENAMETOOLONG, "File name too long", "f"), "f: File name too long; choose a shorter name"),
        (OSError(errno.EXDEV, "Invalid link", "a", None, "b"), "a, b: Invalid link; `anabranch --debug"),
        (TimeoutError(), "TimeoutError; `anabranch --debug"),
    ],
    ids=lambda value: "" if isinstance(value, OSError) else value.partition(";")[0],
)
def test_an_error_of_the_system_is_a_line_with_path_and_remedy(error: OSError, line: str) -> None:
    said = one_line(error)
    assert said is not None
    assert line in said
    assert "\n" not in said


def test_a_fault_of_ours_keeps_its_traceback() -> None:
    assert one_line(KeyError("x")) is None
    assert one_line(ModuleNotFoundError("No module named 'anabranch.x'", name="anabranch.x")) is None


@pytest.mark.processes
def test_a_folder_that_cannot_be_used_ends_up_in_one_line(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "tape.jsonl").mkdir()  # a folder where a file has to be
    child = [sys.executable, "-m", "anabranch", "up", "--dir", str(tmp_path / "run")]
    done = subprocess.run(child, capture_output=True, text=True, check=False, timeout=PATIENCE_S)
    assert done.returncode == 2
    assert "Traceback" not in done.stderr
    assert f"anabranch: {tmp_path}/run/tape.jsonl: Is a directory; " in done.stderr
