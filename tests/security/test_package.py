"""What `pip install` brings along."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.processes
def test_the_wheel_has_the_source_of_the_package_and_nothing_else(tmp_path):
    tree = tmp_path / "tree"  # a build writes beside the source
    subprocess.run(["git", "clone", "--quiet", str(ROOT), str(tree)], check=True)
    build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", str(tmp_path), str(tree)]
    subprocess.run(build, check=True)
    [wheel] = tmp_path.glob("*.whl")
    listed = subprocess.run(["git", "ls-files", "anabranch"], cwd=tree, check=True, capture_output=True, text=True)
    about = wheel.name.split("-py3")[0] + ".dist-info/"
    with zipfile.ZipFile(wheel) as opened:
        packed = {name for name in opened.namelist() if not name.startswith(about)}
    assert packed == set(listed.stdout.split())
