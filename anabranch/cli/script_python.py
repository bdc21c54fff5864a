"""Makes sure that the Python of a script on this machine can import Anabranch."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import typer

from anabranch._util.system import IS_WINDOWS
from anabranch.errors import UsageError


def notify(text: str) -> None:
    typer.echo(f"anabranch: {text}", err=True)


def prepare(command: list[str]) -> tuple[str, ...]:
    """Return the folders that the script needs on its path. A launcher without torch is installed apart from it."""
    from anabranch.launch.local import unattached

    unattached.refuse_portable_python(command[0])
    if find_spec("torch") is not None:
        return ()
    from anabranch.launch.ssh.machines import local_layer

    return local_layer.paths_for(command, notify)


def continue_with_torch() -> None:
    """If this Python lacks torch, replace the process by the same command in the user's active environment.

    Call this before the command has done anything. Raises `UsageError` if that environment has no torch either.
    """
    if find_spec("torch") is not None:
        return
    from anabranch.cli.errors import installation_advice
    from anabranch.launch.ssh import release
    from anabranch.launch.ssh.packaging import local_environment
    from anabranch.launch.ssh.packaging.project_folders import ProjectFolders

    active = local_environment.find(ProjectFolders(Path.cwd()), ["python"], {})
    if "torch" not in active.versions() or os.path.samefile(active.prefix, sys.prefix):
        raise UsageError(
            f"{active.python} has no torch: activate the environment in which your script runs. "
            f"Or, {installation_advice('torch')}"
        )
    paths = [*prepare([active.python]), os.environ.get("PYTHONPATH")]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    command = [active.python, *release.module_arguments("anabranch"), *sys.argv[1:]]
    if IS_WINDOWS:  # There, `exec` would return to the shell at once.
        raise typer.Exit(subprocess.call(command, env=variables))
    os.execve(active.python, command, variables)
