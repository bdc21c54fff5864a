"""Stands in for `uv run`, `poetry run`, `conda run` and their like on a machine.

Those tools prepare an environment and then start a program in it. The launcher has prepared it already, so this only
starts the program. The launcher uses `split` too, to ask the real tool for the local environment.
"""

from __future__ import annotations

import os
import shutil
import sys
from dataclasses import dataclass
from typing import NoReturn

CONDAS = ("conda", "mamba", "micromamba")

_CONDA_OPTIONS = "-n --name -p --prefix -r --root-prefix --cwd --label"
#: For each tool, the options before the program that take a value.
_OPTIONS_WITH_VALUE = dict.fromkeys(CONDAS, _CONDA_OPTIONS) | {
    "poetry": "-C --directory -P --project",
    "pipenv": "--python",
    "pdm": "-p --project --venv -k --skip -c --config",
    "uv": """
        --extra --no-extra --group --no-group --only-group --no-editable-package --env-file -w --with --with-editable
        --with-requirements --package --python-platform --index --default-index -i --index-url --extra-index-url -f
        --find-links --index-strategy --keyring-provider -P --upgrade-package --upgrade-group --resolution
        --prerelease --prerelease-package --fork-strategy --exclude-newer --exclude-newer-package --no-sources-package
        --reinstall-package --link-mode -C --config-setting --config-settings-package --no-build-isolation-package
        --no-build-package --no-binary-package --cache-dir --refresh-package -p --python --color
        --allow-insecure-host --directory --project --config-file""",
}
TOOLS = tuple(_OPTIONS_WITH_VALUE)
#: These would only prepare or activate the environment again.
_PREPARING = {"sync", "lock", "venv", "install", "activate", "deactivate", "init", "env", "create", "shell"}


@dataclass(frozen=True)
class ToolRun:
    """A parsed command that starts a program through an environment tool, as `uv run train.py` does."""

    tool: list[str]  # the words before the program
    program: list[str]  # as it can be started without the tool

    def option(self, *names: str) -> list[str]:
        """Return the values that the tool's options with these names have."""
        values = []
        for word, following in zip(self.tool, [*self.tool[1:], ""], strict=True):
            name, has_value, value = word.partition("=")
            if name in names:
                values.append(value if has_value else following)
        return values

    @property
    def folder(self) -> str:
        """The folder in which the tool starts the program."""
        names = ["--directory", "--cwd"]
        if os.path.basename(self.tool[0]) == "poetry":
            names.append("-C")
        folders = self.option(*names)
        return folders[0] if folders else "."


def split(command: list[str]) -> ToolRun | None:
    """Separate a known tool's `run` from its program. Return None for any other command."""
    name = os.path.basename(command[0])
    if name not in TOOLS:
        return None
    index = _skip_options(name, command, 1)
    if command[index : index + 1] != ["run"]:
        return None
    index = _skip_options(name, command, index + 1)
    tool = [word for word in command[:index] if word != "--"]
    program = command[index:]
    if not program:
        return None
    if name == "uv" and {"-m", "--module"} & set(tool):
        return ToolRun([word for word in tool if word not in ("-m", "--module")], ["python", "-m", *program])
    if name in ("uv", "pdm") and (program[0].endswith(".py") or {"-s", "--script"} & set(tool)):
        return ToolRun([word for word in tool if word not in ("-s", "--script")], ["python", *program])
    return ToolRun(tool, program)


def _skip_options(tool: str, command: list[str], index: int) -> int:
    with_value = _OPTIONS_WITH_VALUE[tool].split()
    while index < len(command) and command[index].startswith("-"):
        index += 2 if command[index] in with_value else 1
    return index


def _real(tool: str) -> str | None:
    """Find the machine's own tool. Each folder with stand-ins has our marker."""
    folders = [folder for folder in os.get_exec_path() if not os.path.exists(os.path.join(folder, ".stand-ins"))]
    return shutil.which(tool, path=os.pathsep.join(folders))


def _start(command: list[str]) -> NoReturn:
    try:
        os.execvp(command[0], command)
    except OSError as error:
        sys.exit(f"anabranch: cannot start {command[0]!r}: {error.strerror}")


def main(built_python: str, own_uv: str, command: list[str]) -> None:
    """Do what the tool's `command` means here.

    `built_python` and `own_uv` are "" if the environment is the user's.
    """
    tool = command[0]
    real = _real(tool)
    run = split(command)
    words = command[_skip_options(tool, command, 1) :]
    subcommand = words[0] if words else ""
    if real and tool in CONDAS and (run is None or not built_python):
        _start([real, *command[1:]])  # The machine may have the environment that the command names.
    if run is not None:
        if run.option("--env-file"):
            sys.exit("anabranch: --env-file is not applied on the machines: export its variables, and use --env")
        os.chdir(run.folder)
        _start(run.program)
    if subcommand.partition(".")[0] in _PREPARING:  # as in `conda shell.bash hook`
        return
    if tool == "uv" and own_uv:
        os.environ["UV_PYTHON"] = built_python  # uv would not see the packages through the layered environment.
        _start([own_uv, *command[1:]])
    if real is None:
        sys.exit(f"anabranch: this machine has no `{tool}`. Only `{tool} run` works without it")
    _start([real, *command[1:]])


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3:])
