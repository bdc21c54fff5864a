"""The two guides for beginners, typed into an environment that has Anabranch from a wheel, not from this checkout."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sysconfig
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from uv import find_uv_bin

from tests.support import rare_collections
from tests.support.documents import lines_of
from tests.support.wait import wait_until_sync

ROOT = Path(__file__).parents[2]
LONG_S = 240.0  # several processes that each import torch, on a busy machine
HERE = {  # the only changes to the lines, besides the URL
    "--host 0.0.0.0 --port 6379 --page-port 8765": "--host 127.0.0.1 --tls",
    "examples/train.py": "examples/train.py --examples 512 --epochs 2",
    "torchrun": "python -m torch.distributed.run",  # Its program belongs to the tests' environment.
}
# After each installation, pip would parse the requirements of all the tests' packages, only to print warnings.
# It reads this variable inverted, so that 0 turns the search off.
PIP_OPTIONS = {"PIP_NO_WARN_CONFLICTS": "0", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}


class Terminals:
    """Runs each line in a shell of its own, in a clone of the repository."""

    def __init__(self, clone: Path, stack: ExitStack) -> None:
        self.clone, self._stack, self._started = clone, stack, 0
        self.url = self.setup = ""

    def start(self, line: str) -> tuple[subprocess.Popen[bytes], Path]:
        for written, here in HERE.items():
            line = line.replace(written, here)
        line = re.sub(r"rediss://[^']+", self.url, line)
        self._started += 1
        log = self.clone.parent / f"{self._started}.log"
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | PIP_OPTIONS
        with log.open("wb") as out:
            process = subprocess.Popen(
                f"{self.setup}\nexec env {line}", shell=True, cwd=self.clone, stdout=out, stderr=out,
                env=environment | {"OMP_NUM_THREADS": "1", "HOME": str(self.clone.parent)}, start_new_session=True,
            )  # fmt: skip
        self._stack.enter_context(process)
        self._stack.callback(_kill, process)
        return process, log

    def run(self, *lines: str) -> str:
        """Run the lines at the same time, and return their output."""
        started = [self.start(line) for line in lines]
        for process, log in started:
            assert process.wait(LONG_S) == 0, f"{process.args}\n{log.read_text()}"
        return "".join(log.read_text() for _, log in started)

    def weights(self, folder: str) -> np.ndarray:
        tensors = load_file(self.clone / folder / "model.safetensors")
        return np.concatenate([tensors[name].ravel() for name in sorted(tensors)])


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.processes
@pytest.mark.timeout(900)
def test_the_quick_start_trains_two_experiments_from_an_installed_wheel(tmp_path):
    up, launch, torchrun, _ssh, status, export, second, jobs, export_first = lines_of(ROOT / "docs/guides/join.md")
    short_install, over_ssh, _per_gpu, locally, *others = lines_of(ROOT / "docs/guides/quick-start.md")
    listing, keeping, venv, install, path = others
    assert lines_of(ROOT / "README.md")[:2] == [over_ssh, short_install]
    subprocess.run(["git", "clone", "--quiet", ROOT, clone := tmp_path / "clone"], check=True)
    with ExitStack() as stack:
        terminals = Terminals(clone, stack)
        terminals.run(venv.replace("python3", sysconfig.get_config_var("BINDIR") + "/python3"))
        # The dependencies are the tests' own, which saves 3 GB of downloads.
        [packages] = clone.glob(".venv/lib/*/site-packages")
        (packages / "dependencies.pth").write_text(f"{sysconfig.get_path('purelib')}\n{rare_collections.START_UP}")
        terminals.run(install)
        terminals.setup = path
        terminals.run(listing)
        assert "torch==" in (clone / "kept.txt").read_text()
        assert re.search(r"Successfully installed anabranch-\S+$", terminals.run(keeping), re.MULTILINE)
        (clone / "kept.txt").unlink()
        (clone / "anabranch").rename(tmp_path / "source")
        assert str(packages) in terminals.run("python -c 'import anabranch; print(anabranch.__file__)'")

        assert "the script has written runs/sorter/" in terminals.run(locally)
        assert terminals.weights("runs/sorter").size
        shutil.rmtree(clone / "runs")

        host, log = terminals.start(up)
        join = re.compile(r"^join with: +ANABRANCH_URL='(\S+)' anabranch launch -- ", re.MULTILINE)
        wait_until_sync(lambda: join.search(log.read_text()), "the host prints its join command", LONG_S)
        terminals.url = join.findall(log.read_text())[0]
        terminals.run(launch, f"{torchrun} --output runs/other-machine")
        assert "finished" in terminals.run(status)
        terminals.run(export)
        first = terminals.weights("runs/sorter")
        assert np.array_equal(terminals.weights("runs/other-machine"), first)
        assert np.array_equal(terminals.weights("weights"), first)

        assert "starting job 2: " in terminals.run(second)
        assert not np.array_equal(terminals.weights("runs/sorter"), first)
        assert "runs/mine/jobs/1" in terminals.run(jobs)
        terminals.run(export_first)
        assert np.array_equal(terminals.weights("first-weights"), first)
        host.send_signal(signal.SIGINT)
        assert host.wait(LONG_S) == 0


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_the_quick_start_trains_with_a_launcher_that_has_no_torch(tmp_path):
    install, _, _, locally, _, _, venv, _, path = lines_of(ROOT / "docs/guides/quick-start.md")
    subprocess.run(["git", "clone", "--quiet", ROOT, clone := tmp_path / "clone"], check=True)
    with ExitStack() as stack:
        terminals = Terminals(clone, stack)
        terminals.run(
            f"UV_PYTHON={sysconfig.get_config_var('BINDIR')}/python3 {install.replace('uv', find_uv_bin())}"
        )
        terminals.run(venv.replace("python3", sysconfig.get_config_var("BINDIR") + "/python3"))
        [packages] = clone.glob(".venv/lib/*/site-packages")
        (packages / "dependencies.pth").write_text(f"{sysconfig.get_path('purelib')}\n{rare_collections.START_UP}")
        (clone / "anabranch").rename(tmp_path / "source")
        before = sorted(packages.iterdir())
        terminals.setup = f"{path}; export PATH=$HOME/.local/bin:$PATH"
        assert "the script has written runs/sorter/" in terminals.run(locally)
        assert sorted(packages.iterdir()) == before
