"""Makes sure that the Python of a script on this machine can import Anabranch."""

from importlib.util import find_spec

import typer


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
