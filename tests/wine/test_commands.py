"""What Windows does without a run."""

import shutil

import pytest

from tests.support import wine
from tests.wine.conftest import LIMIT_S

pytestmark = pytest.mark.timeout(LIMIT_S + 60)


def test_the_tests_of_the_workflows_windows_job_pass(pc, project):
    shutil.copytree(wine.ROOT / "tests/platforms/portable", project / "portable")
    pc.run("python", "-m", "pytest", "-c", "portable/alone.ini", "portable", folder=project)


@pytest.mark.parametrize(
    "command",
    [
        "up",
        "demo",
        "attach",
        "launch --on gpu1 -- python train.py",
        "launch --per-gpu -- python train.py",
        "launch --estimate -- python train.py",
        "gpu-check --on gpu1",
    ],
)
def test_a_refusal_gives_the_commands_that_work(pc, command):
    [line] = pc.run("anabranch", *command.split(), status=2).splitlines()
    assert "wsl --install" in line
    assert 'anabranch launch --per-gpu "URL"' in line


def test_a_portable_python_is_refused_until_its_remedy_is_applied(pc, project):
    portable = project / "portable"
    portable.mkdir()
    for path in wine.PYTHON.iterdir():
        if path.is_dir():
            (portable / path.name).symlink_to(path)
        else:
            shutil.copy(path, portable)
    (portable / "python314._pth").write_text("Lib\nDLLs\n.\nimport site\n")
    (project / "long.py").write_text("import time, torch\ntime.sleep(3600)")
    (project / "train.bat").write_text("portable\\python long.py\r\n")
    launch = ["anabranch", "launch", "--dry-run", "--"]
    for command in ([r"portable\python", "long.py"], ["train.bat"]):
        assert "to python314._pth.off" in pc.run(*launch, *command, folder=project, status=2)

    (portable / "python314._pth").rename(portable / "python314._pth.off")

    variables = {"ANABRANCH_TEST_MEETING": ".", "ANABRANCH_TEST_WORKERS": "1", "ANABRANCH_TEST_STEP_S": "0"}
    pc.run(*launch, r"portable\python", "train.py", "loop", folder=project, installed_by="uv", **variables)
