"""The real code of earlier releases, from the git history."""

import io
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.support.tools import REQUIRE_VARIABLE

ROOT = Path(__file__).parents[2]


def extract_release(commit, folder):
    """Write the package of this commit into `folder`, and return that folder."""
    archive = subprocess.run(["git", "archive", commit, "anabranch"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        problem = f"this copy has no git history with commit {commit}: run `git fetch --unshallow`"
        if os.environ.get(REQUIRE_VARIABLE):
            pytest.fail(problem)
        pytest.skip(problem)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(folder, filter="data")
    return folder
