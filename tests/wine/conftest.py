"""A Windows PC under Wine, on which a wheel of this checkout is installed in both documented ways."""

import os
import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from uv import find_uv_bin

from tests.support import wine
from tests.support.tools import require
from tests.support.wine import windows_path

LIMIT_S = 900  # Wine needs minutes for the first import of a trainer.
HOME = wine.DRIVE_C / "users" / "A Tester"


class Command:
    def __init__(self, words, folder, variables, stack):
        self._log = stack.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115
        # Windows' Python refuses a file of Linux as its output, but accepts a pipe.
        self._copying = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=self._log)
        stack.enter_context(self._copying)
        stack.callback(self._copying.kill)
        streams = {"stdin": subprocess.DEVNULL, "stdout": self._copying.stdin, "stderr": subprocess.STDOUT}
        self.process = subprocess.Popen(
            list(map(str, words)), cwd=folder, start_new_session=True, env=os.environ | variables, **streams
        )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        self._copying.stdin.close()

    @property
    def output(self):
        return Path(self._log.name).read_text(errors="replace")

    def ends_with(self, status):
        """Return the output. Its pipe closes only when all of the command's processes have ended."""
        self.process.wait(LIMIT_S)
        self._copying.wait(LIMIT_S)
        assert self.process.returncode == status, self.output
        return self.output


class Pc:
    """`installed_by` is "pip" for an active environment with Anabranch, or "uv" for a tool beside one without."""

    def __init__(self, stack):
        self.stack = stack

    def start(self, *words, folder=HOME, installed_by="pip", **variables):
        programs = (
            [HOME / "with" / "Scripts"] if installed_by == "pip" else [HOME / "without" / "Scripts", HOME / "bin"]
        )
        variables |= wine.variables(*programs)
        variables |= {"UV_TOOL_DIR": windows_path(HOME / "tools"), "UV_TOOL_BIN_DIR": windows_path(HOME / "bin")}
        variables |= {"PYTHONPATH": "", "PYTHONDONTWRITEBYTECODE": "", "OMP_NUM_THREADS": "1"}
        return Command([wine.WINE, *words], folder, variables, self.stack)

    def run(self, *words, status=0, **options):
        return self.start(*words, **options).ends_with(status)


def build_wheel():
    source = HOME / "source"
    shutil.copytree(wine.ROOT / "anabranch", source / "anabranch", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(wine.ROOT / name, source)
    subprocess.run([find_uv_bin(), "build", "--quiet", "--wheel", "--out-dir", HOME, source], check=True)
    return next(HOME.glob("*.whl")).name


@pytest.fixture(scope="session")
def installed(processes):
    require(wine.WINE if wine.is_installed() else None, "Windows' Python (make test-windows)")
    for folder in (HOME, *wine.DRIVE_C.glob("users/*/.anabranch")):
        shutil.rmtree(folder, ignore_errors=True)
    wheel = build_wheel()
    with wine.running(), ExitStack() as stack:
        pc = Pc(stack)
        for name in ("without", "with"):
            pc.run("python", "-m", "venv", "--without-pip", "--system-site-packages", name)
        pc.run("python", "-m", "pip", "install", "--quiet", "--no-compile", wheel)
        pc.run("uv", "tool", "install", "--python", windows_path(wine.PYTHON / "python.exe"), wheel)
        yield


@pytest.fixture
def pc(installed):
    with ExitStack() as stack:
        yield Pc(stack)


@pytest.fixture
def project(installed):
    folder = Path(tempfile.mkdtemp(prefix="my project ", dir=HOME))
    script = (wine.ROOT / "tests/platforms/train.py").read_bytes()
    (folder / "train.py").write_bytes(script.replace(b"\n", b"\r\n"))  # as git checks it out there
    return folder
