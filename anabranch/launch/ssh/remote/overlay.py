"""Makes the thin virtual environment in which a worker's script runs. It must run with the machine's environment.

The overlay has no packages of its own. Its `.pth` file adds Anabranch, the project and the packages of the real
environment, which therefore never changes. It also adds the start-up hook, so a wrapper may replace PYTHONPATH.
"""

from __future__ import annotations

import os
import site
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path
from shlex import quote
from typing import Any

from anabranch.launch.ssh.remote import runners

ENVIRONMENT = "environment"  # the overlay's folder within a worker's

_START_MODULE = "_anabranch_overlay"
_START = """\
import os, site, sys

sys.path.extend(path for path in {paths!a} if path not in sys.path)
for folder in {sites!a}:
    site.addsitedir(folder)
if "ANABRANCH_LAUNCH" in os.environ:
    sys.path.insert(0, {hook!a})
"""
# The shell and Python both accept these lines, and they need no path, which could have any characters.
_SCRIPT_HEAD = b"""#!/bin/sh\n'''exec' "${0%/*}/python" "$0" "$@"\n' '''\n"""
_ACTIVATE = """\
export VIRTUAL_ENV={folder}
export PATH="$VIRTUAL_ENV/bin:$PATH"
unset PYTHONHOME
deactivate() {{ :; }}
"""
_ENTRY_POINT = "import sys\nfrom pkgutil import resolve_name\n\nif __name__ == '__main__':\n    sys.exit({call})\n"
_MAX_SCRIPT_BYTES = 1 << 20


def create(worker_folder: str, project: str, description: dict[str, Any], seen_as: str = "") -> None:
    """Make the worker's overlay, and one more wherever the launcher's project has an environment, such as `.venv`.

    `description` has the `paths` of Anabranch, the project's `import_paths`, `environments` and `distributions`, and
    the `uv` that has built the real environment, or "". The script sees the project at `seen_as`, if that is given.
    """
    import_paths = [os.path.normpath(Path(seen_as or project, path)) for path in description["import_paths"]]
    paths = [*description["paths"], *import_paths]
    sites = site.getsitepackages()
    if site.ENABLE_USER_SITE:
        sites.insert(0, site.getusersitepackages())
    main = Path(worker_folder, ENVIRONMENT)
    _create(main, paths, sites, description)
    for name in description["environments"]:  # They also see what a setup command installs into the first.
        _create(Path(project, name), paths, [str(_site_packages(main)), *sites], description)


def _site_packages(folder: Path) -> Path:
    return Path(sysconfig.get_path("purelib", "posix_prefix", {"base": str(folder), "platbase": str(folder)}))


def _create(folder: Path, paths: list[str], sites: list[str], description: dict[str, Any]) -> None:
    """What a setup command has installed into an existing overlay stays."""
    programs = folder / "bin"
    packages = _site_packages(folder)
    programs.mkdir(parents=True, exist_ok=True)
    packages.mkdir(parents=True, exist_ok=True)
    interpreter = os.path.realpath(vars(sys)["_base_executable"])
    version = ".".join(map(str, sys.version_info[:3]))
    settings = f"home = {os.path.dirname(interpreter)}\ninclude-system-site-packages = false\nversion = {version}\n"
    (folder / "pyvenv.cfg").write_bytes(os.fsencode(settings))
    hook = Path(__file__).parents[3] / "hook" / "startup"
    (packages / f"{_START_MODULE}.py").write_text(_START.format(paths=paths, sites=sites, hook=str(hook)))
    (packages / "anabranch-overlay.pth").write_text(f"import {_START_MODULE}\n")
    _copy_scripts(programs)
    for distribution in description["distributions"]:
        _register(distribution, packages, programs)
    _add_stand_ins(programs, description["uv"])
    for name in ("python", "python3", "python{}.{}".format(*sys.version_info)):
        (programs / name).unlink(missing_ok=True)
        (programs / name).symlink_to(interpreter)
    real_programs = f'export PATH={quote(os.path.dirname(sys.executable))}:"$PATH"\n'
    (programs / "activate").write_bytes(os.fsencode(real_programs + _ACTIVATE.format(folder=quote(str(folder)))))


def _copy_scripts(programs: Path) -> None:
    """A command such as `torchrun` names the real environment's interpreter, which would not load the hook."""
    folder = Path(sysconfig.get_path("scripts"))
    interpreter = os.fsencode(os.path.join(os.path.dirname(sys.executable), "python"))
    resolved = os.fsencode(os.path.join(os.path.realpath(os.path.dirname(sys.executable)), "python"))
    if not folder.is_dir():
        return
    for script in folder.iterdir():
        with suppress(OSError):
            if script.stat().st_size > _MAX_SCRIPT_BYTES:
                continue
            first, _, body = script.read_bytes().partition(b"\n")
            if first == b"#!/bin/sh" and body.startswith(b"'''exec'"):  # Installers write this for an odd path.
                _write_program(programs / script.name, _SCRIPT_HEAD + body.split(b"\n", 2)[2])
            elif first.startswith((b"#!" + interpreter, b"#!" + resolved)):
                _write_program(programs / script.name, _SCRIPT_HEAD + body)


def _register(distribution: dict[str, Any], packages: Path, programs: Path) -> None:
    """Make the project's own package look installed, as after `pip install -e .`."""
    folder = packages / f"{distribution['name'].replace('-', '_')}-{distribution['version']}.dist-info"
    folder.mkdir(exist_ok=True)
    metadata = f"Metadata-Version: 2.1\nName: {distribution['name']}\nVersion: {distribution['version']}\n"
    (folder / "METADATA").write_text(metadata, encoding="utf-8")
    sections = []
    for group, entries in distribution["entry_points"].items():
        sections.append(f"[{group}]\n" + "".join(f"{name} = {target}\n" for name, target in entries.items()))
    (folder / "entry_points.txt").write_text("\n".join(sections), encoding="utf-8")
    for name, target in distribution["entry_points"].get("console_scripts", {}).items():
        call = f"resolve_name({target.partition('[')[0].replace(' ', '')!a})()"
        _write_program(programs / os.path.basename(name), _SCRIPT_HEAD + _ENTRY_POINT.format(call=call).encode())


def _add_stand_ins(programs: Path, uv: str) -> None:
    (programs / ".stand-ins").touch()
    built_python = sys.executable if uv else ""
    for tool in runners.TOOLS:
        words = [sys.executable, "-I", "-S", runners.__file__, built_python, uv, tool]
        _write_program(programs / tool, os.fsencode(f'#!/bin/sh\nexec {" ".join(map(quote, words))} "$@"\n'))


def _write_program(path: Path, content: bytes) -> None:
    path.unlink(missing_ok=True)  # It may be a link into the real environment.
    path.write_bytes(content)
    path.chmod(0o755)
