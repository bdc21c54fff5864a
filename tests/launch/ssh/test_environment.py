"""Real uv and real shells on a machine, with tiny packages in a folder in place of an index."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tarfile
import zipfile
from dataclasses import replace

import pytest
from uv import find_uv_bin

from anabranch.errors import MachineFailed
from anabranch.launch.ssh import release
from anabranch.launch.ssh.connection.address import LOCAL
from anabranch.launch.ssh.connection.shell import MachineShell
from anabranch.launch.ssh.machines import login, probe
from anabranch.launch.ssh.machines.environment import Installer
from anabranch.launch.ssh.packaging import packages
from anabranch.launch.ssh.remote import overlay, pip_settings
from tests.support.local_environments import environment

pytestmark = pytest.mark.processes

VERSION = "{}.{}".format(*sys.version_info)
ASK = "import importlib.metadata as m, json; print(json.dumps({d.name: d.version for d in m.distributions()}))"
PUBLISHED = {"main": "torch-2.13.0 tool-1.0 tool-2.0 helper-1.0 helper-2.0", "extra": "tool-0.1 vision-1.0+cu126"}


def wheel(folder, name, version, requires=""):
    folder.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path := folder / f"{name}-{version}-py3-none-any.whl", "w") as archive:
        archive.writestr(
            f"{name}.py", "import sys\ndef main(): print('hooked' if 'anabranch_files' in vars(sys) else 'alone')"
        )
        about = f"{name}-{version}.dist-info"
        archive.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}")
        archive.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{about}/entry_points.txt", f"[console_scripts]\n{name} = {name}:main\n")
        archive.writestr(f"{about}/RECORD", "")
    return path


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """The indexes, and the machine's folder with uv and Anabranch."""
    folder = tmp_path_factory.mktemp("machine")
    for index, releases in PUBLISHED.items():
        for name, version in (one.split("-") for one in releases.split()):
            wheel(folder / index / name, name, version)
    wheel(folder / "main/needy", "needy", "1.0", "Requires-Dist: helper\n")
    wheel(folder / "main/needy", "needy", "2.0", "Requires-Dist: helper>=2\n")
    built = wheel(source := folder / "kernels-2.0", "kernels", "2.0", "Requires-Dist: torch\n")
    (source / "pyproject.toml").write_text(
        '[build-system]\nrequires = []\nbuild-backend = "b"\nbackend-path = ["."]\n'
    )
    (source / "b.py").write_text(
        f"import shutil, torch\ndef build_wheel(to, *_, **__): shutil.copy('{built.name}', to); return '{built.name}'"
    )
    (folder / "main/kernels").mkdir()
    with tarfile.open(folder / "main/kernels/kernels-2.0.tar.gz", "w:gz") as archive:
        archive.add(source, source.name)
    for project in folder.glob("*/*/"):
        (project / "index.html").write_text("".join(f'<a href="{one.name}">a</a>' for one in project.iterdir()))
    (folder / "digest").write_text(release.pack(folder / "release.tar"))
    return folder


class Installed:
    def __init__(self, shared, root, here, python="", own="helper>=2", floors=None, backend=None, **wishes):
        self._backend = backend
        self.said = []
        self.folder = shared / "a 'folder'"
        here = here.model_copy(update={"version": sys.version_info[:2]})
        self._packages = packages.choose(
            root, here, packages.PackageOptions(**wishes), self.said.append, installs=not python
        )
        self._packages.own = [own]
        self._packages.floors = floors or {}
        self._root = root
        asyncio.run(self._install(shared, python))

    async def _install(self, shared, python):
        machine = MachineShell(LOCAL, self._root / "socket")
        async with machine.connected(probe.script(str(self.folder))) as output:
            found = replace(probe.read(output), driver="", gpus=[], backend=self._backend)
            installer = Installer(
                machine, found, self._packages, lambda: variables(shared), self.said.append, lambda _: "the log"
            )
            self.installation = await installer.install(
                python, (shared / "digest").read_text(), shared / "release.tar"
            )

    def run(self, script, **more):
        """Run a wrapper as a worker would."""
        description = {"paths": self.installation.paths, "uv": self.installation.uv, "import_paths": ["src"]}
        description |= {"environments": [".venv"], "distributions": []} | more
        create = f"from {overlay.__name__} import create; create('{self._root}', '{self._root}', {description!r})"
        subprocess.run([self.installation.python, "-c", create], cwd=self.installation.paths[0], check=True)
        launch = {"PATH": "/usr/bin:/bin", "ANABRANCH_LAUNCH": "{}"}
        script = f". ./environment/bin/activate\n{script}"
        return subprocess.check_output(["sh", "-ec", script], cwd=self._root, env=launch, text=True)

    def versions(self):
        return json.loads(self.run(f'python -c "{ASK}"'))


def variables(shared):

    found = {"PIP_CONFIG_FILE": os.devnull, "PIP_FIND_LINKS": "", "XDG_CONFIG_HOME": str(shared)}
    found |= {
        "UV_CACHE_DIR": str(shared / "cache"),
        "UV_OFFLINE": "1",
        "UV_PYTHON_SEARCH_PATH": f"{sys.base_prefix}/bin",
    }
    return found | {"UV_DEFAULT_INDEX": f"{shared.as_uri()}/main"}


def bare(**versions):
    return environment(has_torch=False, **versions)


@pytest.mark.release
def test_a_gpu_for_which_no_build_works_still_gets_an_environment(shared, tmp_path):
    (tmp_path / "requirements.txt").write_text("helper")
    installed = Installed(shared, tmp_path, bare(torch="2.13.0+rocm6.4"), backend="ROCm")
    assert installed.versions() == {"torch": "2.13.0", "helper": "2.0"}
    assert "it has another build of torch than you: 2.13.0 for 2.13.0+rocm6.4" in installed.said


def test_requirements_get_the_local_versions_where_they_allow_them_and_are_cached(shared, tmp_path):
    (tmp_path / "requirements.txt").write_text("tool\nhelper>1")
    here = bare(torch="2.13.0+cpu", tool="1.0", helper="1.0", unrelated="1")
    first = Installed(shared, tmp_path, here, file="requirements.txt")
    assert first.versions() == {"torch": "2.13.0", "tool": "1.0", "helper": "2.0"}
    assert first.said == [
        "installing the packages of requirements.txt",
        "it has other versions than you: helper 2.0 for 1.0",
    ]
    assert Installed(shared, tmp_path, here, file="requirements.txt").said == first.said[1:]


def test_the_local_environment_is_followed_as_far_as_the_indexes_allow(shared, tmp_path):
    (tmp_path / "requirements.txt").write_text(f"--extra-index-url {shared.as_uri()}/extra\nvision==1.0+cu126\ntool")
    here = bare(torch="2.13.1.dev5", tool="2.0", vision="1.0+cu126", kernels="2.0", desktop="0.5", helper="2.0")
    found = Installed(shared, tmp_path, here)
    assert found.versions() == {
        "torch": "2.13.0",
        "tool": "2.0",
        "vision": "1.0+cu126",
        "kernels": "2.0",
        "helper": "2.0",
    }
    assert found.said[1] == "it has other versions than you: torch 2.13.0 for 2.13.1.dev5"
    assert found.said[2].startswith("it goes on without desktop, ")
    assert (found.installation.left_out, found.installation.is_as_asked) == (("desktop",), False)


def test_a_listed_package_that_is_nowhere_stops_the_installation(shared, tmp_path):
    (tmp_path / "requirements.txt").write_text("tool\nno-such-package")
    with pytest.raises(MachineFailed, match=r"has failed: .*no-such-package.*--packages installed"):
        Installed(shared, tmp_path, bare(torch="2.13.0"))


def test_a_lock_is_installed_with_the_users_extra_and_additions(shared, tmp_path):
    (tmp_path / "pyproject.toml").write_text(
        f'[project]\nname = "p"\nversion = "1"\nrequires-python = "=={VERSION}.*"\ndependencies = ["tool<2"]\n'
        'optional-dependencies = { gpu = ["torch"] }'
    )
    subprocess.run([find_uv_bin(), "lock", "--quiet"], cwd=tmp_path, env=variables(shared), check=True)
    found = Installed(shared, tmp_path, bare(torch="2.13.0", tool="1.0", helper="2.0"))
    assert found.versions() == {"torch": "2.13.0", "tool": "1.0", "helper": "2.0"}
    assert found.said == ["installing the packages of uv.lock"]


def test_no_wrapper_loses_the_hook_and_a_named_environment_stays_as_it_is(shared, tmp_path):
    for words in (["venv", "env"], ["pip", "install", "--python", "env", "tool==1.0", "helper==1.0"]):
        subprocess.run([find_uv_bin(), "--quiet", *words], cwd=tmp_path, env=variables(shared), check=True)
    (tmp_path / "src").mkdir()
    (tmp_path / "src/lab.py").write_text("import importlib.metadata as m\ndef main(): print(m.version('lab'))")
    (tmp_path / "train.py").write_text("import tool; tool.main()")
    before = sorted(path for path in tmp_path.glob("env/**/*") if "__pycache__" not in path.parts)
    found = Installed(shared, tmp_path, bare(), str(tmp_path / "env/bin/python3"))
    assert "Anabranch cannot use helper==1.0" in found.said[-1]
    assert found.installation.replaced == ("helper==1.0",)
    commands = [
        "python -I -c 'import tool; tool.main()'",
        "tool",
        ".venv/bin/python train.py",
        "uv run --frozen train.py",
    ]
    commands += ["poetry run tool", "conda run -n lab python3 train.py", ". .venv/bin/activate; uv sync; tool"]
    lab = {"name": "lab", "version": "0.3", "entry_points": {"console_scripts": {"lab": "lab:main"}}}
    said = found.run("\n".join(["export PYTHONPATH=$PWD", *commands, "lab"]), distributions=[lab])
    assert said.split() == ["hooked"] * len(commands) + ["0.3"]
    assert found.run("python -c 'import helper; print(helper.__file__)'").startswith(str(found.folder))
    assert sorted(path for path in tmp_path.glob("env/**/*") if "__pycache__" not in path.parts) == before


@pytest.mark.parametrize("is_in_a_base", [False, True])
def test_the_script_keeps_each_version_that_anabranch_can_use(shared, tmp_path, is_in_a_base):
    packages = tmp_path / f"env/lib/python{VERSION}/site-packages"
    target = tmp_path / "base" if is_in_a_base else packages
    for words in (["venv", "env"], ["pip", "install", "--python", "env", "--target", target, "helper==1.0"]):
        subprocess.run([find_uv_bin(), "--quiet", *words], cwd=tmp_path, env=variables(shared), check=True)
    (packages / "base.pth").write_text(str(target))
    python = str(tmp_path / "env/bin/python")
    found = Installed(shared, tmp_path, bare(), python, own="needy")
    assert (found.versions(), found.installation.replaced) == ({"helper": "1.0", "needy": "1.0"}, ())
    with pytest.raises(MachineFailed, match=r"has helper 1\.0, and Anabranch needs helper 2\.0 .*--python"):
        Installed(shared, tmp_path, bare(), python, floors={"helper": (2, 0)})


def test_pips_settings_reach_uv_unless_uv_has_an_index_of_its_own(tmp_path):
    (tmp_path / ".pip").mkdir()
    (tmp_path / ".pip/pip.conf").write_text(
        "[global]\nindex_url = https://a/%2\n[install]\nextra-index-url =\n  b\n  c\n"
    )
    machine = {"HOME": str(tmp_path), "PIP_TRUSTED_HOST": "a"}
    expected = {"UV_DEFAULT_INDEX": "https://a/%2", "UV_EXTRA_INDEX_URL": "b c", "UV_INSECURE_HOST": "a"}
    assert pip_settings.for_uv(machine).items() >= expected.items()
    assert pip_settings.for_uv(machine | {"UV_INDEX_URL": "d"}).keys() & expected.keys() == {"UV_INSECURE_HOST"}


# --- the login --------------------------------------------------------------------------------------------

GUARD = "case $- in *i*) ;; *) return ;; esac\n"
CONDA = '#!/bin/sh\n[ "$3" = lab ] || exit 1\nshift 3; CONDA_PREFIX=/envs/lab CUDA_HOME=/envs/lab exec "$@"\n'


def after_login(home, monkeypatch, profile, script, *, cache_parent="", conda=""):
    (home / ".profile").write_text(profile)
    monkeypatch.setattr(os, "environ", {"HOME": str(home), "SHELL": "/bin/bash", "PATH": "/usr/bin:/bin:/of-sshd"})

    def shell(text):
        return subprocess.run(
            ["sh", "-c", text], env=os.environ, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )

    output = shell(probe.script("work", logs_in=True, conda_environment=conda) + 'cp "$ANABRANCH_LOGIN" kept').stdout
    found = probe.read(output)
    assert not os.path.exists(found.login_file)
    return found, shell(login.preamble(str(home / "work/kept"), cache_parent) + script).stdout.strip()


@pytest.mark.parametrize("start", [GUARD, "case $- in *i*) exec false ;; esac\n"])
def test_commands_get_the_variables_of_a_login(tmp_path, monkeypatch, start):
    profile = f"{start}echo @gpu 0, 1; export HF_HOME=\"/a 'b'\n\\$c\" PATH=/usr/bin:/bin\n"
    found, said = after_login(tmp_path, monkeypatch, profile, 'echo "$HF_HOME $PATH"')
    assert said.startswith("/a 'b'\n$c /usr/bin:/bin:")
    assert said.endswith(":/of-sshd")
    assert not found.gpus


def test_a_remote_dir_gets_the_caches_but_not_the_hubs_login(tmp_path, monkeypatch):
    (token := tmp_path / ".cache/huggingface/token").parent.mkdir(parents=True)
    token.touch()
    script = "echo $XDG_CACHE_HOME $TRITON_CACHE_DIR $HF_TOKEN_PATH"
    _, said = after_login(tmp_path, monkeypatch, "export TRITON_CACHE_DIR=/mine", script, cache_parent="/big")
    assert said == f"/big/.cache /mine {token}"


@pytest.mark.parametrize(("name", "prefix"), [("lab", "/envs/lab"), ("other", "")])
def test_a_conda_environment_is_activated(tmp_path, monkeypatch, name, prefix):
    (conda := tmp_path / "miniforge3/bin/conda").parent.mkdir(parents=True)
    conda.write_text(CONDA)
    conda.chmod(0o755)
    found, said = after_login(tmp_path, monkeypatch, "", "echo $CUDA_HOME", conda=name)
    assert (found.conda_prefix, said) == (prefix, prefix)


@pytest.mark.parametrize("status", [0, 1, 142])
async def test_a_gateway_that_refuses_commands_is_quoted(tmp_path, status):
    with pytest.raises(MachineFailed, match='answers "only terminals"'):
        async with MachineShell(LOCAL, tmp_path / "socket").connected(f"echo only; echo terminals; exit {status}"):
            pass
