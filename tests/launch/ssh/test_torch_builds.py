"""A machine gets a build of torch that runs on its GPU. The builds are stand-ins, and the probe is real."""

import asyncio
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.machines.environment import Installation, Installer
from anabranch.launch.ssh.packaging.packages import Packages
from anabranch.launch.ssh.remote import install, torch_builds

pytestmark = pytest.mark.processes

WORKS = "class ones:\n    def __init__(self, *_, device): pass\n    sum = item = lambda self: self"
FAILS = "def ones(*_, device): raise RuntimeError('no kernel image is available')"
CRASHES = "import os; os._exit(134)"


def write_torch(folder, build, code):
    package = Path(folder, "torch")
    package.mkdir()
    (package / "__init__.py").write_text(code)
    field = "hip" if build.startswith("rocm") else "cuda"
    (package / "version.py").write_text(f"__version__ = '2.9.0+{build}'\n{field} = '1'")


class StandInUv(install.Uv):
    def __init__(self, published):
        super().__init__("")
        self.published = published
        self.installed = []

    def run(self, *words, **_):
        build = words[words.index("--torch-backend") + 1] if "--torch-backend" in words else "default"
        if "--target" in words:
            write_torch(words[words.index("--target") + 1], build, self.published[build])
        elif "--dry-run" not in words:
            self.installed.append(build)
        return build in self.published


@pytest.mark.parametrize(
    ("own", "backend", "published", "chosen"),
    [
        ("2.9.0+cu126", "CUDA", {"auto": WORKS, "cu126": WORKS}, "cu126"),
        ("2.9.0", "CUDA", {"auto": WORKS, "default": WORKS}, "default"),
        ("2.9.0+cpu", "CUDA", {"cpu": WORKS, "auto": FAILS, "default": CRASHES, "cu126": WORKS}, "cu126"),
        ("2.9.0+cu118", "CUDA", {"cu118": FAILS, "auto": FAILS}, "cu118"),
        ("2.9.0+rocm6.3", "ROCm", {"rocm6.4": WORKS, "rocm6.3": WORKS}, "rocm6.3"),
        ("2.9.0", "ROCm", {"default": WORKS, "auto": WORKS, "rocm6.4": WORKS}, "rocm6.4"),
        ("2.9.0+cu126", None, {"cu126": WORKS, "default": FAILS}, "default"),
    ],
)
def test_the_users_build_comes_first_and_then_any_that_works(tmp_path, monkeypatch, own, backend, published, chosen):
    monkeypatch.chdir(tmp_path)
    assert installed_builds(own, backend, published, []) == {chosen}


def only_on(gpus):
    return f"import os\nassert os.environ['CUDA_VISIBLE_DEVICES'] in {gpus!r}, 'no kernel image'\n{WORKS}"


@pytest.mark.parametrize(
    ("kinds", "published", "chosen"),
    [
        ([["1"], ["0"]], {"auto": only_on("1"), "cu126": only_on("0"), "cu128": only_on("01")}, "cu128"),
        ([["1"], ["0"]], {"auto": only_on("0"), "cu126": only_on("1")}, "cu126"),
        ([["0", "1"]], {"auto": only_on("1"), "cu126": WORKS}, "auto"),
    ],
    ids=["one suits both", "the larger GPU decides", "one of two equal GPUs is broken"],
)
def test_a_build_should_run_on_each_kind_of_gpu(tmp_path, monkeypatch, kinds, published, chosen):
    monkeypatch.chdir(tmp_path)
    assert installed_builds("2.9.0+cpu", "CUDA", published, kinds) == {chosen}


def installed_builds(own, backend, published, kinds):
    request = {
        "files": {"requirements.txt": "torch==2.9.0", "pins.txt": "torch==2.9.0", "limits.txt": ""},
        "follows_local": True,
        "local_only": [],
        "torch_builds": torch_builds.candidates(torch_builds.build_of(own, "linux"), backend),
        "gpu_backend": backend,
        "gpu_kinds": kinds,
    }
    uv = StandInUv(published)
    install.EnvironmentBuilder(uv, request).build()
    return set(uv.installed)


def problems_of(tmp_path, hardware, variables):
    async def run(script, *_):
        return await asyncio.to_thread(subprocess.check_output, ["sh", "-c", script], text=True)

    (tmp_path / "installed").mkdir()
    info = probe.read(f"@folder {tmp_path}\n@system L\n@connection \n@addresses \n@visible all\n{hardware}@free \n")
    installer = Installer(SimpleNamespace(run=run), info, Packages(), variables.copy, print, print)
    return asyncio.run(installer.gpu_problems(Installation(sys.executable, (str(tmp_path),))))


def test_each_gpu_is_tried_by_itself(tmp_path):
    crashes_on_2 = "import os\nif os.environ['CUDA_VISIBLE_DEVICES'] == '2': os.abort()"
    write_torch(tmp_path, "cu126", f"{crashes_on_2}\n{only_on('1')}")
    assert problems_of(tmp_path, "@gpu 0, 580\n@gpu 1, 580\n@gpu 2, 580\n", {}) == {
        "0": "torch 2.9.0+cu126 for CUDA 1 cannot use GPU 0 with driver 580 (no kernel image)",
        "2": "torch 2.9.0+cu126 for CUDA 1 cannot use GPU 2 with driver 580 (it has crashed with status -6)",
    }


@pytest.mark.parametrize(("build", "problem"), [("cu126", "(this build has no ROCm)"), ("rocm6.4", "")])
def test_an_amd_gpu_is_probed_with_the_commands_variables(tmp_path, build, problem):
    write_torch(tmp_path, build, f"import os; os.environ['HSA_OVERRIDE_GFX_VERSION']\n{WORKS}")
    found = problems_of(tmp_path, "@amd yes\n", {"HSA_OVERRIDE_GFX_VERSION": "10.3.0"}).get("", "")
    assert found.endswith(problem)
    assert bool(found) == bool(problem)
