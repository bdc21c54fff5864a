"""Real uv on a machine, with tiny packages in place of an index."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import zipfile
from dataclasses import replace

import pytest
from uv import find_uv_bin

from anabranch.commands.fleet import survey
from anabranch.commands.fleet.environment import Installer
from anabranch.commands.fleet.machine import LOCAL, Machine
from anabranch.commands.fleet.packages import Packages, pack_anabranch

pytestmark = pytest.mark.processes

VERSION = "{}.{}".format(*sys.version_info)
ASK = "import anabranch, helper, tool; print(tool.VERSION, helper.VERSION, anabranch.__file__)"


@pytest.fixture
def variables(tmp_path):
    (wheels := tmp_path / "wheels").mkdir()
    for name, version in (("tool", "1.0"), ("tool", "2.0"), ("helper", "1.0"), ("helper", "2.0")):
        with zipfile.ZipFile(wheels / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{name}.py", f"VERSION = {version}")
            about = f"{name}-{version}.dist-info"
            wheel.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
            wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{about}/RECORD", "")
    found = {"UV_FIND_LINKS": str(wheels), "UV_CACHE_DIR": str(tmp_path / "cache"), "UV_OFFLINE": "1"}
    return found | {"UV_PYTHON_SEARCH_PATH": f"{sys.base_prefix}/bin"}


def installed(tmp_path, variables, files, python=""):
    """Return what a worker would import, and the messages."""

    async def install():
        machine = Machine(LOCAL, tmp_path / "socket")
        async with machine.connected(survey.script(str(tmp_path / "a 'folder'"))) as output:
            packages = Packages(files=files, version=VERSION, own=["helper>=2"], source="the project")
            found = replace(survey.read(output), driver="")
            installer = Installer(machine, found, packages, lambda: variables, said.append, pytest.fail)
            ready = await installer.install(python, pack_anabranch(archive := tmp_path / "release.tar"), archive)
            path = ":".join(ready.paths)
            return await machine.run(f'{ready.activation()}; cd /; PYTHONPATH="{path}" python -c "{ASK}"')

    said = []
    *versions, file = asyncio.run(install()).split(maxsplit=2)
    assert "/installed/anabranch-" in file
    return versions, said


def test_requirements_get_the_local_versions_where_they_allow_them_and_are_cached(tmp_path, variables):
    files = {"requirements.txt": "tool", "limits.txt": "", "pins.txt": "tool==1.0\nunrelated==1"}
    versions, said = installed(tmp_path, variables, files)
    assert (versions, len(said)) == (["1.0", "2.0"], 2)
    assert installed(tmp_path, variables, files) == (versions, [])
    assert installed(tmp_path, variables, files | {"requirements.txt": "tool>1"})[0] == ["2.0", "2.0"]


def test_a_lock_is_installed_as_it_is(tmp_path, variables):
    (tmp_path / "pyproject.toml").write_text(
        f'[project]\nname = "p"\nversion = "1"\nrequires-python = "=={VERSION}.*"\ndependencies = ["tool<2"]'
    )
    subprocess.run([find_uv_bin(), "lock", "--quiet", "--no-index"], cwd=tmp_path, env=variables, check=True)
    lock = (tmp_path / "uv.lock").read_text().replace('"wheels"', f'"{tmp_path}/wheels"')
    files = {"uv.lock": lock, "pyproject.toml": (tmp_path / "pyproject.toml").read_text()}
    assert installed(tmp_path, variables, files)[0] == ["1.0", "2.0"]


def test_a_named_environment_stays_as_it_is(tmp_path, variables):
    for words in (["venv", "env"], ["pip", "install", "--python", "env", "tool==1.0", "helper==1.0"]):
        subprocess.run([find_uv_bin(), "--quiet", *words], cwd=tmp_path, env=variables, check=True)
    before = sorted(tmp_path.glob("env/lib/*/site-packages/*.dist-info"))
    versions, said = installed(tmp_path, variables, {}, python=str(tmp_path / "env/bin/python3"))
    assert versions == ["1.0", "2.0"]
    assert "Anabranch cannot use helper==1.0" in said[-1]
    assert sorted(tmp_path.glob("env/lib/*/site-packages/*.dist-info")) == before
