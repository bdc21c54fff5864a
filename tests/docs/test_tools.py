"""The tools are not installed here, so their commands are only parsed. `benchmarks/tools.md` has their runs."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from typer.main import get_command

from anabranch.cli import app
from tests.support.documents import lines_of

PAGE = Path(__file__).parents[2] / "docs/guides/tools.md"


@pytest.fixture(scope="module")
def launch():
    return get_command(app).commands["launch"]


@pytest.mark.parametrize("line", lines_of(PAGE))
def test_a_command_parses_and_leaves_the_tool_its_own_words(launch, line):
    program, command, *words = shlex.split(line)
    assert (program, command) == ("anabranch", "launch")
    tool_words = words[words.index("--") + 1 :]
    with launch.make_context(command, words) as context:
        assert list(context.params["words"]) == tool_words
        assert "gpu1,gpu2" in context.params["on"]
