"""The real code of earlier releases, from the git history."""

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def extract_release(commit, folder):
    """Write the package of this commit into `folder`, and return that folder."""
    archive = subprocess.run(["git", "archive", commit, "anabranch"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this copy has no git history with commit {commit}")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(folder, filter="data")
    return folder
