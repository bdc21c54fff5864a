"""Public architectures are divided, unless they have a real state."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import tools
from tests.support.training import architectures

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
VERDICTS = dict.fromkeys(architectures.ARCHITECTURES, "divided") | {
    "flux with cached latents": "divided with other data",
    "stateful lstm": "CHANGING_MODULE",
    "quantization with observers": "CHANGING_MODULE",
}


@pytest.fixture(scope="module")
def verdicts(processes):
    """They need a process of their own, since transformers behaves otherwise beside these libraries."""
    packages = tools.require(tools.packages_path("architectures"), "architectures")
    variables = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), packages]), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", architectures.__name__]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=840, check=False)
    assert done.returncode == 0, done.stderr
    return dict(json.loads(line) for line in done.stdout.splitlines() if line.startswith('["'))


@pytest.mark.parametrize("name", VERDICTS)
def test_an_architecture_keeps_its_verdict(verdicts, name):
    assert verdicts[name] == VERDICTS[name]
