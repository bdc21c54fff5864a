"""Lets a script on this machine import an Anabranch that is installed apart from it, as `uv tool` and pipx do.

It builds the same thin layer that a machine of `launch --on` gets, and leaves the script's environment as it is.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from anabranch._util import compat
from anabranch.errors import MachineFailed, UsageError
from anabranch.launch.ssh import release, user_state
from anabranch.launch.ssh.launch_folder import DEFAULT_REMOTE_DIR
from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.machines.address import LOCAL
from anabranch.launch.ssh.machines.environment import Installer
from anabranch.launch.ssh.machines.shell import MachineShell
from anabranch.launch.ssh.plan import local_environment, versions
from anabranch.launch.ssh.plan.local_environment import PythonEnvironment
from anabranch.launch.ssh.plan.packages import Packages
from anabranch.launch.ssh.plan.project_folders import ProjectFolders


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
    with tempfile.TemporaryDirectory(prefix="anabranch-") as folder:
        try:
            return compat.run(_install(environment, Path(folder), notify))
        except MachineFailed as error:
            raise UsageError(
                f"Anabranch cannot be added to {environment.python}: {error}. You can also install it there with pip"
            ) from None


async def _install(environment: PythonEnvironment, folder: Path, notify: Callable[[str], None]) -> tuple[str, ...]:
    shell = MachineShell(LOCAL, folder / "socket")
    archive = folder / "anabranch.tar"
    async with shell.connected(probe.script(DEFAULT_REMOTE_DIR)) as output:
        installer = Installer(
            shell, probe.read(output), Packages(own=release.requirements()), dict, notify, _store_log
        )
        installation = await installer.install(environment.python, release.pack(archive), archive)
    return installation.paths


def _store_log(text: str) -> Path:
    log = user_state.folder("logs") / "install.log"
    log.write_text(text)
    return log
