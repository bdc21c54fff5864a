"""Documents move with the code: settings, commands and links in them are checked."""

from __future__ import annotations

import re
import shlex
import tomllib
from functools import cache
from itertools import takewhile
from pathlib import Path

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.spec import MUTABLE, RunSpec
from anabranch.workers.tasks.base import Recipe
from anabranch.workers.tasks.gpt import GPTConfig
from anabranch.workers.tasks.hf import HFConfig

ROOT = Path(__file__).parents[2]
DOCUMENTS = sorted([*ROOT.glob("*.md"), ROOT / "tests/README.md", *ROOT.glob("docs/*/*.md")])
NOTES = sorted(path for folder in ("benchmarks", "deploy", "examples") for path in (ROOT / folder).rglob("*.md"))


def _settings(model: type[BaseModel], prefix: str = "") -> dict[str, object]:
    found: dict[str, object] = {}
    for name, field in model.model_fields.items():
        annotation = field.annotation
        if isinstance(annotation, type) and issubclass(annotation, BaseModel):
            found |= _settings(annotation, f"{prefix}{name}.")
        else:
            found[prefix + name] = field.default
    return found


def _table() -> dict[str, tuple[str, str]]:
    rows = re.findall(
        r"^\| `([\w.]+)` \| (.*?) \| (.*?) \|$", (ROOT / "docs/reference/settings.md").read_text(), re.MULTILINE
    )
    return {key: (default, text) for key, default, text in rows}


def test_every_setting_is_documented_with_its_default() -> None:
    settings, table = _settings(RunSpec), _table()
    assert set(table) == set(settings)
    for key, (default, text) in table.items():
        assert ("*live*" in text) == (key in MUTABLE), key
        if default.startswith("`"):
            documented = tomllib.loads("x = " + default.strip("`"))["x"]
            expected = settings[key] if key != "task.options" else {}
            assert documented == expected, key


@pytest.mark.parametrize(("task", "config"), [("gpt", GPTConfig), ("hf", HFConfig)])
def test_every_option_of_a_task_is_documented_with_its_default(task: str, config: type[Recipe]) -> None:
    _, _, table = (ROOT / "docs/reference/task-options.md").read_text().partition(f"| option of `{task}` |")
    found: dict[str, str] = {}
    for names, defaults in re.findall(r"^\| (`.*?) \| (.*?) \| .*? \|$", table.partition("\n\n")[0], re.MULTILINE):
        values = re.split(r", (?=\S)", defaults)
        found |= dict(zip(re.findall(r"`(\w+)`", names), values, strict=True))
    assert set(found) == set(config.__dataclass_fields__)
    for name, text in found.items():
        default = config.__dataclass_fields__[name].default
        if default == "" or isinstance(default, bool):
            assert default == "" or text == str(default).lower(), name
        elif isinstance(default, str):
            assert text == f"`{default}`", name
        else:
            assert float(text.replace(",", "")) == default, name


def _commands() -> list[tuple[str, str]]:
    found = []
    for path in DOCUMENTS:
        for block in re.findall(r"```sh\n(.*?)```", path.read_text(), re.DOTALL):
            found += [(path.name, line.split("  #")[0].strip()) for line in block.splitlines() if line.strip()]
    return found


@cache
def help_of(*command):
    return CliRunner().invoke(app, [*command, "--help"])


@pytest.mark.parametrize(("document", "line"), _commands())
def test_every_command_in_the_documents_exists(document: str, line: str) -> None:
    words = [word for word in shlex.split(line) if not word.startswith("ANABRANCH_URL=")]
    if words[0] == "make":
        targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
        assert {word for word in words[1:] if "=" not in word} <= set(targets), f"{document}: {line}"
        return
    assert words[0] == "anabranch", f"{document}: {line}"
    named = words[1:3] if words[1] == "replay" else words[1:2]  # it has commands of its own
    result = help_of(*named)
    assert result.exit_code == 0, f"{document}: {line}"
    for option in (word for word in takewhile("--".__ne__, words[2:]) if word.startswith("--")):
        assert option in result.output, f"{document}: {option} in {line}"


@pytest.mark.parametrize("document", [*DOCUMENTS, *NOTES], ids=lambda path: str(path.relative_to(ROOT)))
def test_links_between_documents_lead_somewhere(document: Path) -> None:
    for target in re.findall(r"\]\((?!https?:)([^)#]+)\)", document.read_text()):
        assert (document.parent / target).exists(), f"{document.name}: {target}"


def test_every_promise_names_tests_that_are_there() -> None:
    named = re.findall(r"`(tests/[\w/]+(?:\.py|/)|test_\w+\.py)`", (ROOT / "docs/design/promises.md").read_text())
    assert len(named) >= 30
    for name in named:
        assert (ROOT / name).exists() or (ROOT / "tests/promises" / name).exists(), name


def _anchors(document: Path) -> set[str]:
    """Of its headings, as GitHub makes them."""
    text = re.sub(r"^```.*?^```", "", document.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("document", [*DOCUMENTS, *NOTES], ids=lambda path: str(path.relative_to(ROOT)))
def test_links_to_a_heading_lead_to_one(document: Path) -> None:
    for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#([^)]+)\)", document.read_text()):
        there = document.parent / target if target else document
        assert anchor in _anchors(there), f"{document.name}: {target}#{anchor}"


def test_the_source_names_only_pages_that_exist() -> None:
    files = [*ROOT.glob("anabranch/**/*.py"), *ROOT.glob("benchmarks/**/*.py"), *ROOT.glob("deploy/*.*")]
    for path in files:
        for page in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text()):
            assert (ROOT / page).exists(), f"{path}: {page}"


def test_the_readme_links_every_page() -> None:
    readme = (ROOT / "README.md").read_text()
    assert not [page.name for page in ROOT.glob("docs/*/*.md") if f"({page.relative_to(ROOT)})" not in readme]


def test_nothing_installs_the_project_by_its_bare_name() -> None:
    """The project is not on PyPI, where that name could be anybody's package."""
    bare = re.compile(r"pip install (-\S+ )*['\"]?anabranch(?!\S* @ )")
    files = [*DOCUMENTS, *ROOT.glob("anabranch/**/*.py"), *ROOT.glob("examples/*.*"), *ROOT.glob("deploy/*")]
    assert not [path for path in files if bare.search(path.read_text())]
