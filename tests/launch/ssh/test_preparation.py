"""The arguments of `launch --on`, and its record."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.errors import MachineFailed, UsageError
from anabranch.launch.ssh import preparation, release
from anabranch.launch.ssh.connection.address import Address
from anabranch.launch.ssh.display.screen import LineSplitter
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.packaging import local_environment, variables
from tests.support.local_environments import environment


@pytest.fixture
def root(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text("import os; os.environ.get('MY_RATE')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    return tmp_path


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("gpu1", ["gpu1"]),
        ("me@rented:40022", ["-p", "40022", "me@rented"]),
        ("me@lab.org@gateway", ["me@lab.org@gateway"]),
        ("root@[2001:db8::1]:22", ["-p", "22", "root@2001:db8::1"]),
    ],
)
def test_an_address_becomes_the_arguments_of_ssh(text, words):
    assert Address.parse(text).words == words


def test_every_machine_gets_its_own_name():
    names = preparation.machines_in(["a.lab.org, me@a.other.org:22", "10.0.0.5,[::1]"])
    assert list(names) == ["a", "a-2", "10.0.0.5", "1"]


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        *(
            (["--on", name], "is not a machine")
            for name in ("-oProxyCommand=x", "a,", "me@-oX", "-l@a", "a b", "a:0", "$(x)")
        ),
        (["--on", "a,a"], "named twice"),
        (["--detach"], "--detach needs --on"),
        (["--on", "a", "--detach"], "choose one with --host-on"),
        (["--on", "a", "--host-on", "b"], "expected one of the machines, a"),
        (["--on", "a", "--host-on", "a", "redis://h/0"], "a run is given too"),
        (["--on", "a,b", "redis://r~guest:p@h/0?run=r"], "admits one worker"),
        (["--on", "a", "--name", "n"], "--name is for a single worker"),
        (["--on", "a", "--job", "2"], "give that run"),
        (["--on", "a", "--python", "p", "--packages", "r"], "only one of them"),
        (["--on", "a", "--python", "p", "--conda", "c"], "--python and --conda contradict"),
        (["--on", "a", "--conda", "c", "--extra", "e"], "--conda and --extra contradict"),
        (["--on", "a", "--per-gpu", "--per-machine"], "only one of them"),
        (["--on", "a", "--detach", "--host-on", "local"], "choose one with --host-on"),
        (["--setup", "x"], "--setup needs --on"),
        (["--on", "a", "--env", "HF_TOKEN=hf_secret"], "^--env HF_TOKEN: give only the name"),
        (["--on", "a", "--env", "NOT_SET_HERE"], "not set here"),
    ],
)
def test_bad_arguments_are_refused_before_anything_happens(root, words, problem):
    with pytest.raises(UsageError, match=problem) as raised:
        CliRunner().invoke(app, ["launch", *words, "--", "python", "train.py"], catch_exceptions=False)
    assert "hf_secret" not in str(raised.value)
    assert not (root / ".anabranch").exists()


# --- the record -------------------------------------------------------------------------------------------


@pytest.fixture
def begin(root, monkeypatch):
    monkeypatch.setattr(local_environment, "find", lambda *_: environment())
    monkeypatch.setattr(release, "pack", lambda to: "release")
    records = []

    def begin(*, ends_as="", ignored=(), **more):
        plan = LaunchRecord(**{"command": ["python", "train.py"], "machines": {"a": "a"}} | more)
        records.append(record := preparation.begin(root, plan, lambda _: None, ignored=ignored))
        if ends_as:
            plan.state = ends_as
            record.store(plan)
            record.unlock()
        return int(record.path.name), int(plan.place.rpartition("/")[2])

    yield begin
    for record in records:
        record.unlock()


def test_an_interrupted_launch_of_format_1_is_continued(root, begin):
    begin(ends_as="training")
    plan, files = (root / ".anabranch/1" / name for name in ("launch.json", "project.json"))
    of_format_1 = (
        "command options machines variables python per_gpu remote_dir url host_on id key release place state"
    )
    stored = json.loads(plan.read_text())
    old = {name: stored[name] for name in of_format_1.split()}
    plan.write_text(json.dumps(old | {"format": 1, "digest": "d", "packages": {"files": {"pins.txt": "torch==2\n"}}}))
    files.write_text(
        json.dumps({name: json.loads(files.read_text())[name] for name in ("files", "folders", "copied")})
    )
    assert begin(chooses_host=True) == (1, 1)
    assert LaunchFolder.all_in(root)[0].record().key == stored["key"]


def test_a_variable_that_the_script_reads_needs_a_decision(root, begin, monkeypatch):
    monkeypatch.setenv("MY_RATE", "0.1")
    with pytest.raises(UsageError, match=r"train\.py reads the variable MY_RATE.*--env MY_RATE"):
        begin()
    assert LaunchFolder.all_in(root) == []
    assert begin(ignored=["MY_RATE"]) == (1, 1)
    assert begin(variables=variables.named(["MY_RATE"])) == (2, 2)


def test_a_secret_is_not_stored(monkeypatch):
    values = {
        "HF_TOKEN": "a",
        "WANDB_API_KEY": "b",
        "INDEX": "https://me:c@host",
        "MAX_TOKENS": "5",
        "ANABRANCH_KEY": "d",
    }
    for name, value in values.items():
        monkeypatch.setenv(name, value)
    stored = variables.named(list(values)[:-1])
    assert {name: stored[name] for name in values} == dict.fromkeys(values) | {"MAX_TOKENS": "5"}


@pytest.mark.parametrize("text", ["", "[]", '{"command": 1}', json.dumps({"format": 6, "command": ["a"]})])
def test_a_damaged_or_later_record_is_named(root, begin, text):
    begin(ends_as="finished")
    (root / ".anabranch/1/launch.json").write_text(text)
    with pytest.raises(UsageError, match=r"launch\.json cannot be read .* delete \.anabranch/1"):
        begin()


# --- what machines say ------------------------------------------------------------------------------------

SAID = "Welcome!\n@folder /h\n@system Linux x86_64\n@connection \n@addresses \n@free {}\n@visible all\n"


def test_a_full_disk_is_noticed_at_once():
    with pytest.raises(MachineFailed, match=r"no room: /h has 1\.02 kB free"):
        probe.read(SAID.format(1))


def test_the_terminal_gets_a_scripts_lines_without_its_progress_bars():
    bar = "\r 50%|██  | 1/2 [00:01<00:01,  1.00it/s]"
    output = f"größe\r\n{bar}\r    \r{{'loss': 1}}\n{bar}anabranch: joined\n{bar}\n{bar}\x1b[A\n100% done\n".encode()
    lines = LineSplitter()
    assert [line for at in range(len(output)) for line in lines.take(output[at : at + 1])] == [
        "größe",
        "{'loss': 1}",
        "anabranch: joined",
        "100% done",
    ]
