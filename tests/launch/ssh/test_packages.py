"""Which packages the launcher asks the machines to install."""

from __future__ import annotations

import pytest

from anabranch.errors import UsageError
from anabranch.launch.ssh.packaging import packages
from anabranch.launch.ssh.packaging.packages import PackageOptions
from tests.support.local_environments import environment

PINS = ["py-yaml==6.0", "torch==2.13.0"]
PYPROJECT = """
[build-system]
[project]
name = "lab"
version = "0.3"
dependencies = ["rows"]
optional-dependencies = { train = ["torch"] }
scripts = { lab-train = "lab.train:main" }
[dependency-groups]
plots = ["plot", { include-group = "tables" }]
tables = ["table"]
[[tool.poetry.source]]
url = "https://example.org/cuda"
"""
LOCK = """
requires-python = "==3.15.*"
conflicts = [[{ package = "lab", extra = "cpu" }, { package = "lab", extra = "gpu" }]]
[[package]]
name = "torch"
[[package]]
name = "lab"
source = { editable = "." }
dependencies = [{ name = "rows" }, { name = "kernels", marker = "sys_platform == 'linux'" }]
[package.optional-dependencies]
cpu = [{ name = "torch", version = "2.13.0+cpu" }]
gpu = [{ name = "torch", version = "2.13.0+cu128" }]
[package.dev-dependencies]
dev = [{ name = "linter" }]
plots = [{ name = "plot" }]
"""


@pytest.fixture
def chosen(tmp_path):
    def chosen(here=None, files=None, **wishes):
        for name, text in (files or {}).items():
            (tmp_path / name).write_bytes(text if isinstance(text, bytes) else text.encode())
        return packages.choose(
            tmp_path, here or environment(), PackageOptions(**wishes), chosen.said.append, installs=True
        )

    chosen.said = []
    return chosen


def wanted(found):
    return found.files["requirements.txt"].splitlines()


def test_without_a_list_the_machines_get_the_installed_versions(chosen, tmp_path):
    git = {"url": "https://example.org/a.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}
    (tmp_path / "src").mkdir()
    mine = ("1", {"url": tmp_path.as_uri(), "dir_info": {}})
    found = chosen(environment(a=("1", git), mine=mine, mlx="1", mlxtend="2", nvidia_ml_py="3", nvidia_nccl_cu12="4"))
    assert wanted(found) == ["a @ git+https://example.org/a.git@abc", "mlxtend==2", "nvidia-ml-py==3", *PINS]
    assert (found.version, found.paths, found.is_exact) == ("3.14", ["src"], True)
    assert not packages.choose(tmp_path, environment(), PackageOptions(), print, installs=False).is_exact
    assert not [one for one in found.own if one.startswith(("uv>", "pytest", "torch"))]


def test_an_environment_that_has_the_whole_list_is_followed_and_its_differences_are_named(chosen):
    listed = "--extra-index-url https://example.org/cuda\nPy.YAML<6  # old\nkernels; sys_platform == 'linux'\n"
    found = chosen(environment(by_hand="1"), {"requirements.txt": listed})
    assert wanted(found) == ["by-hand==1", *PINS, "kernels; sys_platform == 'linux'"]
    assert found.files["options.txt"] == "--extra-index-url https://example.org/cuda\n"
    assert "although requirements.txt asks for Py.YAML<6." in chosen.said[0]
    assert wanted(chosen(file="requirements.txt")) == ["Py.YAML<6", "kernels; sys_platform == 'linux'", "torch"]


def test_a_list_that_is_not_installed_here_is_used_and_gets_torch(chosen):
    listed = "rows \\\r\n  --hash=sha256:0\r\n-r more.txt\r\n-c limits.txt\r\n".encode("utf-16")
    found = chosen(None, {"requirements.txt": listed, "more.txt": "trl\n-r more.txt", "limits.txt": "trl<2"})
    assert wanted(found) == ["rows    --hash=sha256:0", "trl", "torch"]
    assert (found.files["limits.txt"], found.files["pins.txt"].split(), found.is_exact) == ("trl<2\n", PINS, False)
    assert wanted(chosen(file="installed")) == PINS


@pytest.mark.parametrize("line", ["-e .", ".[train]", "./libs/a", "a @ file:///a", "-e libs/a", "-f wheels"])
def test_a_list_with_a_local_path_needs_the_local_environment(chosen, line):
    assert chosen(None, {"requirements.txt": f"rows\n{line}\n"}).source == "/e"
    with pytest.raises(UsageError, match="local path"):
        chosen(file="requirements.txt")
    with pytest.raises(UsageError, match="local path"):
        chosen(environment(has_torch=False))


def test_a_laptop_without_torch_uses_the_pyproject(chosen):
    bare = environment(has_torch=False)
    with pytest.raises(UsageError, match="has no torch"):
        chosen(bare)
    found = chosen(bare, {"pyproject.toml": PYPROJECT}, extras=["train"], groups=["plots"])
    assert wanted(found) == ["rows", "torch", "plot", "table"]
    assert found.files["options.txt"] == "--extra-index-url https://example.org/cuda\n"
    [lab] = found.distributions
    assert (lab.version, lab.entry_points["console_scripts"], found.paths) == (
        "0.3",
        {"lab-train": "lab.train:main"},
        ["."],
    )
    assert wanted(chosen(bare, {"requirements.txt": "-e .[train]"})) == ["rows", "torch"]
    with pytest.raises(UsageError, match=r"--extra gpu: .* It has train"):
        chosen(bare, extras=["gpu"])
    with pytest.raises(UsageError, match="--conda"):
        chosen(file="environment.yml")


def test_a_lock_gets_the_extras_and_groups_that_are_installed_here(chosen):
    here = environment(rows="1", plot="1")
    found = chosen(here, {"uv.lock": LOCK, "pyproject.toml": PYPROJECT})
    assert found.lock_options == ["--no-default-groups", "--extra=cpu", "--group=plots"]
    assert chosen(here, extras=["gpu"]).lock_options == ["--no-default-groups", "--extra=gpu", "--group=plots"]
    assert chosen(here, {"uv.lock": f'{LOCK}[[package]]\nsource = {{ directory = "../lib" }}'}).source == "/e"
    assert chosen(here, {"uv.lock": LOCK.replace("torch", "other")}).source == "/e"


def test_a_lock_that_is_not_installed_here_needs_the_extra_with_torch(chosen):
    bare = environment(has_torch=False)
    with pytest.raises(UsageError, match="add --extra cpu or --extra gpu"):
        chosen(bare, {"uv.lock": LOCK, "pyproject.toml": PYPROJECT})
    found = chosen(bare, extras=["gpu"])
    assert (found.lock_options, found.version, wanted(found)) == (["--extra=gpu"], "==3.15.*,>=3.14", [])


def test_a_package_from_another_local_folder_stops_only_a_project_that_imports_it(chosen, tmp_path):
    here = environment(trl=("1.20", {"url": tmp_path.parent.as_uri(), "dir_info": {}}))
    found = chosen(here, {"requirements.txt": "trl\nrows"})
    assert (found.local_only, wanted(found)) == (["trl"], ["rows", "torch"])
    packages.check_local_only(found, here, {"torch"}.__contains__)
    with pytest.raises(UsageError, match="cannot install trl"):
        packages.check_local_only(found, here, {"trl"}.__contains__)


def test_an_environment_lacks_what_is_missing_or_too_old():
    lacks = environment().lacks
    assert not lacks(["torch>=2.6", "py-yaml", "missing; sys_platform == 'win32'"])
    assert lacks(["py-yaml>=7"])
    assert lacks(["missing"])
