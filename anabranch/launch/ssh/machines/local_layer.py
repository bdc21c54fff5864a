"""Lets a script on this machine import an Anabranch that is installed apart from it, as `uv tool` and pipx do.

It builds the same thin layer that a machine of `launch --on` gets, and leaves the script's environment as it is.
It uses no shell, because it also runs on Windows.
"""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.launch.ssh import release, user_state
from anabranch.launch.ssh.launch_folder import DEFAULT_REMOTE_DIR
from anabranch.launch.ssh.machines.environment import additions_name, replacement_notice
from anabranch.launch.ssh.packaging import local_environment, versions
from anabranch.launch.ssh.packaging.local_environment import PythonEnvironment
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.remote import foreign_output, install


def paths_for(command: Sequence[str], notify: Callable[[str], None]) -> tuple[str, ...]:
    """Return the folders that the command's Python needs first on its path.

    There are none if it has Anabranch, or if it has no torch and so is not the Python that trains.
    """
    try:
        environment = local_environment.find(ProjectFolders(Path.cwd()), command, {})
    except UsageError:  # The command reports its own failure.
        return ()
    installed = environment.versions()
    if "anabranch" in installed or "torch" not in installed:
        return ()
    versions.check_environment(environment, versions.floors_for((), ""), allows_newer_python=False)
    try:
        return _install(environment, notify)
    except (OSError, install.UvFailed) as error:
        raise UsageError(
            f"Anabranch cannot be added to {environment.python}: {error}. You can also install it there with pip"
        ) from None


def _install(environment: PythonEnvironment, notify: Callable[[str], None]) -> tuple[str, ...]:
    """Return the folders that give an environment Anabranch and the packages that it lacks, and make them once."""
    source = _ensure_folder(f"anabranch-{release.digest()}", release.copy)
    requirements = release.requirements()
    if not environment.lacks(requirements):
        return (str(source),)

    def add_packages(folder: Path) -> None:
        notify("installing the packages that Anabranch needs")
        _run_installer(environment, requirements, source, folder)

    name = additions_name(environment, requirements, f"{platform.system()} {platform.machine()}")
    additions = _ensure_folder(name, add_packages)
    replaced = (additions / "replaced").read_text().split()
    if replaced:
        notify(replacement_notice(replaced))
    return str(source), str(additions / "site-packages")


def _ensure_folder(name: str, fill: Callable[[Path], None]) -> Path:
    """The folder gets its name only once it is complete."""
    folder = Path(DEFAULT_REMOTE_DIR).expanduser() / "installed" / name
    if folder.exists():
        return folder
    folder.parent.mkdir(0o700, parents=True, exist_ok=True)
    new = Path(tempfile.mkdtemp(prefix=f"{name}.", dir=folder.parent))
    try:
        fill(new)
        if folder.is_symlink() and not folder.exists():
            folder.unlink()
        new.rename(folder)
    except OSError:
        if not folder.exists():  # Otherwise another launch was quicker.
            raise
    finally:
        shutil.rmtree(new, ignore_errors=True)
    return folder


def _run_installer(environment: PythonEnvironment, requirements: list[str], source: Path, folder: Path) -> None:
    from uv import find_uv_bin

    request = {"beside": requirements, "present": environment.versions(), "uv": find_uv_bin()}
    (folder / "request.json").write_text(json.dumps(request))
    done = subprocess.run(
        [environment.python, *release.module_arguments(install.__name__)],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(source), "PYTHONUTF8": "1", "UV_NO_WRAP": "1"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
    )
    if done.returncode:
        log = user_state.folder("logs") / "install.log"
        log.write_bytes(done.stderr)
        reason = foreign_output.last_uv_error(done.stderr.decode(errors="replace")) or "the installer has failed"
        raise install.UvFailed(f"{reason.rstrip('.')}. {log} has the details")
