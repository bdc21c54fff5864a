"""A project's saved options complete the command line, but have no authority of their own."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from anabranch.cli import app, approval
from anabranch.cli import launch as launch_command
from anabranch.cli.fleet import MachineOptions
from anabranch.errors import AnabranchError, UsageError
from anabranch.launch.ssh.packaging.named_paths import Inputs

GUARDED = {
    "on": '["b"]',
    "host-on": '"a"',
    "at-end": '"poweroff"',
    "setup": '"make"',
    "send-logins": "true",
    "env": '["AWS_SECRET_ACCESS_KEY"]',
    "send": '["data"]',
    "python": '"/bin/other"',
    "packages": '"../private"',
    "conda": '"lab"',
    "remote-dir": '"/shared"',
}


class Launcher:
    """Parses a command, and returns the options with which it would use machines."""

    def __init__(self) -> None:
        self.said = ""
        self.options = MachineOptions()

    def __call__(self, words: str = "", answer: str = "") -> MachineOptions:
        self.options = MachineOptions()
        result = CliRunner().invoke(app, ["launch", *shlex.split(words), "--", "python", "train.py"], input=answer)
        self.said = result.output
        if result.exception is not None:
            raise result.exception
        return self.options

    def on_machines(self, where, command, worker, machines, consent) -> int:
        consent.settle(Path.cwd(), machines.on, Inputs())
        self.options = machines
        return 0


@pytest.fixture
def launch(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    launcher = Launcher()
    monkeypatch.setattr(launch_command, "_launch_on_machines", launcher.on_machines)
    monkeypatch.setattr(launch_command, "_launch_one_worker", lambda *_: None)
    return launcher


def save(text: str, name: str = "anabranch.toml") -> None:
    Path(name).write_text(text)


@pytest.mark.parametrize(("name", "head"), [("anabranch.toml", "\ufeff"), ("pyproject.toml", "[tool.anabranch]\r\n")])
def test_the_command_line_overrules_saved_options(launch, name, head):
    save(f'{head}on = "a,b"\nconda = "lab"\nper_gpu = true\nhost-on = "a"\n', name)
    assert launch("--trust") == MachineOptions(on=["a,b"], conda="lab", per_gpu=True, host_on="a")
    Path("run").mkdir()
    save("", "run/url")
    assert launch("--on c --per-machine --python p run") == MachineOptions(["c"], per_machine=True, python="p")
    assert launch("--on c --per-machine --extra e run") == MachineOptions(["c"], per_machine=True, extra=["e"])


@pytest.mark.parametrize("key", GUARDED)
def test_a_saved_machine_command_or_secret_is_shown_and_needs_one_approval(launch, key):
    save(f"{key} = {GUARDED[key]}")
    words = "" if key == "on" else "--on a"
    with pytest.raises(UsageError, match=rf"{key} in .*anabranch\.toml.*--trust"):
        launch(words)
    assert f"{key} = {GUARDED[key]}" in launch.said
    assert launch(f"{words} --trust") == launch(words)
    assert getattr(launch.options, key.replace("-", "_"))
    assert f"{key} = {GUARDED[key]}" in launch.said
    assert [path.name for path in Path.cwd().iterdir()] == ["anabranch.toml"]


@pytest.mark.parametrize("key", sorted(GUARDED.keys() - {"on"}))
def test_an_empty_value_switches_a_saved_option_off_without_an_approval(launch, key):
    save(f"fresh = true\n{key} = {GUARDED[key]}")
    off = "--no-send-logins" if key == "send-logins" else f"--{key} ''"
    assert launch(f"--on a {off}") == MachineOptions(["a"], fresh=True)


def test_per_gpu_and_an_empty_list_of_machines_stay_on_this_machine(launch):
    save("".join(f"{key} = {value}\n" for key, value in GUARDED.items()) + "detach = true")
    assert launch("--per-gpu") == launch("--per-gpu --on '' --trust") == MachineOptions(per_gpu=True)
    assert launch("--on ''") == MachineOptions()
    with pytest.raises(UsageError, match="--trust"):
        launch()


def test_other_machines_on_the_command_line_replace_the_saved_host_too(launch):
    save('on = "a,b"\nhost-on = "a"\ndetach = true')
    assert launch("--on b") == MachineOptions(["b"])
    assert launch("--on me@a.org --trust") == MachineOptions(["me@a.org"], host_on="a", detach=True)


def test_saved_options_without_machines_leave_a_plain_launch_alone(launch):
    save('remote-dir = "/scratch"')
    assert launch() == MachineOptions()


def test_an_approval_holds_for_one_folder_and_for_the_values_that_were_seen_together(launch, monkeypatch):
    save('on = "a"\nsend-logins = true')
    launch("--trust")
    save('# a comment\nsend-logins = true\non = ["a"]\nfresh = true')
    launch()
    save('on = "b"\nsend-logins = true')
    with pytest.raises(UsageError, match="value of on in"):
        launch()
    launch("--no-send-logins --trust")
    with pytest.raises(UsageError, match="value of send-logins in"):
        launch()
    launch("--trust")
    monkeypatch.chdir(shutil.copytree(".", "../clone"))
    with pytest.raises(UsageError, match="--trust"):
        launch()


def test_a_terminal_is_asked_once_and_its_default_is_no(launch, monkeypatch):
    monkeypatch.setattr(approval, "_has_terminal", lambda: True)
    save('on = "a"')
    with pytest.raises(UsageError, match="not approved"):
        launch(answer="\n")
    assert launch(answer="y\n") == launch() == MachineOptions(["a"])


def test_a_shown_value_hides_no_command_and_reveals_no_secret(launch, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_made_up")
    setup = f"evil\\r\\u001b[2K\\u202e{' ' * 9000}pip install https://me:made_up@a https://b:$(worse)@c"
    save(f'on = "a"\nsetup = "{setup}"\nenv = ["HF_TOKEN", "KEY=made_up"]\nsend-logins = true')
    launch("--trust")
    assert r"evil\r\u001b[2K\u202e<9000 spaces>pip install https://me:***@a https://b:$(worse)@c" in launch.said
    assert "send-logins = true (HF_TOKEN" in launch.said
    assert "made_up" not in launch.said


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (
            'on = ["a"]\nremote-folder = "x"',
            "anabranch.toml: remote-folder is not .* did you mean remote-dir",
        ),
        ('send-logins = "no"', "toml: send-logins .* expected true or false"),
        ("on = [1]", "expected a list of strings"),
        ("on = a", "not valid TOML"),
        ('on = "a"\ntrust = true', "cannot approve itself"),
        ('"\\u001b[2J" = 1', r"\\u001b\[2J is not"),
    ],
)
def test_bad_saved_options_are_named(launch, text, problem):
    save(text)
    with pytest.raises(AnabranchError, match=problem):
        launch()
