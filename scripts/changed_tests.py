"""`python -m scripts.changed_tests COMMIT` prints the tests that concern the files changed since that commit.

The tests mirror the package, so a changed module selects the test files of its folder. It also selects the test files
that import it, directly or through the tests' own helpers. This is a shortcut for development: `make test-all`
runs everything.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

TESTS = Path("tests")

# Tests that reach these files only through a process or by reading them, so that no import shows the connection.
INDIRECT = {
    "anabranch/cli/": ["tests/admin", "tests/commands", "tests/docs", "tests/host", "tests/terminal"],
    "anabranch/host/scheduler/": ["tests/released"],
    "anabranch/launch/local/": ["tests/engines/test_launch.py"],
    "anabranch/orchestrator/": ["tests/fundamentals", "tests/promises"],
    "anabranch/queue/": ["tests/security"],
    "anabranch/identity/": ["tests/host/scheduler", "tests/released"],
    "anabranch/inspection/": ["tests/host/scheduler", "tests/released"],
    "anabranch/trials/": ["tests/host/scheduler", "tests/released"],
    "anabranch/frontends/": [
        "tests/frontends/comparison",
        "tests/frontends/trainers",
        "tests/engines/test_launch.py",
    ],
    "anabranch/engines/": ["tests/frontends/comparison"],
    "anabranch/hook/": ["tests/launch/local", "tests/engines/test_launch.py"],
    "anabranch/frontends/share_loop/": ["tests/frontends/comparison", "tests/examples/test_shared_loops.py"],
    "anabranch/workers/member/": ["tests/fundamentals", "tests/promises"],
    "compose.yaml": ["tests/examples"],
    "constraints.txt": ["tests"],
    "deploy/": ["tests/examples", "tests/orchestrator/web/test_prometheus.py"],
    "Dockerfile": ["tests/examples"],
    "docs/": ["tests/docs"],
    "examples/": ["tests/docs", "tests/examples"],
    "pyproject.toml": ["tests"],
    "README.md": ["tests/docs"],
    "tests/support/tiers.py": ["tests"],
}
_IMPORT = re.compile(r"^ *(?:from ([\w.]+) import (\([^)]*\)|.*)|import ([\w.]+))", re.MULTILINE)


def changed_files(commit: str) -> list[Path]:
    """Return the files that differ from `commit`, including uncommitted, new and deleted ones."""
    listings = (
        ["diff", "--name-only", "--no-renames", "-z", "--end-of-options", commit, "--"],
        ["ls-files", "--others", "--exclude-standard", "-z"],
    )
    names = "".join(subprocess.check_output(["git", *words], text=True) for words in listings)
    return [Path(name) for name in names.split("\0") if name]


def tests_of(changed: Iterable[Path]) -> list[Path]:
    """Return the test files that concern these files. All paths are relative to the checkout."""
    changed = set(changed)
    selected = _importers(changed)
    for path in changed:
        selected |= _mirrored(path)
        for begins, places in INDIRECT.items():
            if path.as_posix().startswith(begins):
                selected.update(test for place in places for test in _below(Path(place)))
    return sorted(path for path in selected if path.match("test_*.py") and path.exists())


def _below(place: Path) -> set[Path]:
    return set(place.rglob("test_*.py")) if place.is_dir() else {place}


def _mirrored(path: Path) -> set[Path]:
    """Return the test files of the nearest folder that mirrors the one of `path`."""
    match path.parts:
        case ("tests", *_, "conftest.py"):
            return _below(path.parent)
        case ("tests", *_, name) if name.startswith("test_"):
            return {path}
        case ("anabranch" | "tests", *folders, _):
            mirror = TESTS.joinpath(*(folder.lstrip("_") for folder in folders))
        case ("benchmarks" | "scripts" as top, *_):
            mirror = TESTS / top
        case _:
            return set()
    nearest = next(folder for folder in (mirror, *mirror.parents) if folder == TESTS or any(folder.glob("test_*.py")))
    return set(nearest.glob("test_*.py"))


def _importers(changed: set[Path]) -> set[Path]:
    """Return the files below tests/ that import a changed module, directly or through one another."""
    imports = {path: _imports(path) for path in TESTS.rglob("*.py")}
    found: set[Path] = set()
    new = changed
    while new:
        modules = {_module(path) for path in new if path.suffix == ".py"}
        new = {path for path, imported in imports.items() if imported & modules} - found
        found |= new
    return found


def _module(path: Path) -> str:
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def _imports(path: Path) -> set[str]:
    """Return the modules that a file may import, also in the scripts that it holds as text."""
    found = set()
    for source, names, plain in _IMPORT.findall(path.read_text(encoding="utf-8")):
        found |= {source or plain, *(f"{source}.{name}" for name in re.findall(r"\w+", names))}
    return found


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.changed_tests", description=__doc__)
    parser.add_argument("commit")
    commit = parser.parse_args().commit
    try:
        changed = changed_files(commit)
    except subprocess.CalledProcessError:
        parser.error(f"git cannot compare the checkout with {commit!r}: name a commit, such as HEAD or origin/main")
    tests = tests_of(changed)
    sys.stderr.write(f"changed files: {len(changed)}; test files that concern them: {len(tests)}\n")
    sys.stdout.writelines(f"{test}\n" for test in tests)
    return 0


if __name__ == "__main__":
    sys.exit(main())
