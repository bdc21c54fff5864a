"""Provides an earlier release's package, which runs today's benchmark scripts."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).parents[2]
_WARM_UP = "from anabranch.merge import kernels; kernels.kernels_for(kernels.COMPILED_FROM)"


def _git(*arguments: str) -> bytes:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True)
    if done.returncode:
        raise SystemExit(f"git {' '.join(arguments)}: {done.stderr.decode().strip()}. Name a commit with --against")
    return done.stdout


def previous() -> str:
    """Return the last commit before the version last changed."""
    changed = _git("log", "-1", "--format=%h", "--", "anabranch/_version.py").decode().strip()
    return _git("rev-parse", "--short", f"{changed}^").decode().strip()


def warm_up(folder: Path) -> None:
    """Compile the modules and kernels, which an installation does only once."""
    for arguments in (["-m", "compileall", "-q", "anabranch", "benchmarks"], ["-c", _WARM_UP]):
        subprocess.run([sys.executable, *arguments], cwd=folder, check=True)


@contextmanager
def checked_out(commit: str) -> Iterator[Path]:
    """Yield a folder in which `python -m` finds that commit's package."""
    with tempfile.TemporaryDirectory() as name:
        subprocess.run(["tar", "-x", "-C", name], input=_git("archive", commit, "anabranch"), check=True)
        shutil.copytree(ROOT / "benchmarks", Path(name) / "benchmarks")
        warm_up(Path(name))
        yield Path(name)
