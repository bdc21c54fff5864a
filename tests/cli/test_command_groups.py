"""`anabranch --help` lists each command once, by purpose."""

import re

import typer
from typer.testing import CliRunner

from anabranch.cli import app


def test_the_help_lists_every_command():
    listed = re.findall(r"^  ([a-z][a-z-]*)  +[A-Z]", CliRunner().invoke(app, ["--help"]).output, re.MULTILINE)
    assert sorted(listed) == sorted(typer.main.get_command(app).commands)


def test_the_commands_of_a_launch_come_first_and_no_summary_is_cut():
    shown = CliRunner().invoke(app, ["--help"]).output
    assert re.findall(r"^  ([a-z-]+)  +[A-Z]", shown, re.MULTILINE)[:3] == ["launch", "attach", "status"]
    for command in typer.main.get_command(app).commands.values():
        assert "".join(command.help.splitlines()[0].split()) in "".join(shown.split())
