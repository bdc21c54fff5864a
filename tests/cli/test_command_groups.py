"""`anabranch --help` lists each command once, by purpose."""

import re

import pytest
import typer
from typer.testing import CliRunner

from anabranch.cli import app


def test_the_help_lists_every_command_except_the_aliases():
    listed = re.findall(r"^  ([a-z][a-z-]*)  +[A-Z]", CliRunner().invoke(app, ["--help"]).output, re.MULTILINE)
    assert sorted([*listed, "orchestrator", "tape"]) == sorted(typer.main.get_command(app).commands)


@pytest.mark.parametrize(("alias", "name"), [("orchestrator", "synchronizer"), ("tape", "events")])
def test_an_alias_is_the_same_command(alias, name):
    shown, meant = (CliRunner().invoke(app, [word, "--help"]) for word in (alias, name))
    assert (shown.exit_code, shown.output.splitlines()[1:]) == (0, meant.output.splitlines()[1:])


def test_the_commands_of_a_launch_come_first_and_no_summary_is_cut():
    shown = CliRunner().invoke(app, ["--help"]).output
    assert re.findall(r"^  ([a-z-]+)  +[A-Z]", shown, re.MULTILINE)[:3] == ["launch", "attach", "status"]
    for command in typer.main.get_command(app).commands.values():
        assert "".join(command.help.splitlines()[0].split()) in "".join(shown.split())
