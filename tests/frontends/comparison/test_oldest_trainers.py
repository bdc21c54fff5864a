"""The comparison holds with the oldest supported transformers, TRL and Lightning, too."""

import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tests.frontends.comparison import comparing
from tests.frontends.comparison.matrix import draw, seeds
from tests.support.tools import oldest_trainers_path, require
from tests.support.zygote import ROOT, ForkedTrainer

pytestmark = [pytest.mark.processes, pytest.mark.release, pytest.mark.long, pytest.mark.timeout(600)]
TRAINERS = ["transformers", "lightning"]


@pytest.fixture
def packages():
    return require(oldest_trainers_path(), "oldest-trainers")


def drawn(trainer, number):
    """Lightning 2.5 has no `WeightAveraging`."""
    options = draw(trainer, number)
    return replace(options, averaging="no") if options.averaging == "ema" else options


def test_the_scripts_get_the_oldest_versions(packages, tmp_path):
    (script := tmp_path / "versions.py").write_text(
        "import pytorch_lightning, transformers\nprint(transformers.__version__, pytorch_lightning.__version__)"
    )
    with (tmp_path / "said").open("w") as said:
        ForkedTrainer([sys.executable, script], env={}, packages=packages, stdout=said).wait()
    assert (tmp_path / "said").read_text() == "4.56.2 2.5.0\n"


@pytest.mark.parametrize("number", seeds([0, 2, 3]))
@pytest.mark.parametrize("trainer", TRAINERS)
def test_one_worker(trainer, number, packages, tmp_path):
    comparing.with_one_worker(drawn(trainer, number), tmp_path, packages)


@pytest.mark.parametrize("number", seeds([1]))
@pytest.mark.parametrize("trainer", TRAINERS)
def test_fleet(trainer, number, packages, tmp_path):
    comparing.with_a_fleet(drawn(trainer, number), tmp_path, packages)


def test_the_oldest_trl_of_the_popular_tools_divides_its_steps(packages):
    """LLaMA-Factory and Unsloth accept releases from 0.18."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_XDIST")}
    run = partial(
        subprocess.run, env=environment | {"PYTHONPATH": packages}, cwd=ROOT, capture_output=True, text=True
    )
    assert (Path(packages) / "trl-0.18.0.dist-info").is_dir()
    options = ["-n0", "-m", "not soak", "-W", "ignore:Support for Transformers:FutureWarning"]  # from the newest PEFT
    options += ["-p", "no:huggingface_hub"]  # The old release lacks the plugin that the installed one declares.
    done = run([sys.executable, "-m", "pytest", *options, "tests/frontends/trainers/test_trl.py"])
    assert done.returncode == 0, done.stdout[-6000:]
    assert " skipped" in done.stdout, "the tests of newer features"
