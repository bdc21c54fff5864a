"""Finds the part of a launched command that says what is trained.

The words before it, as in `torchrun --nproc-per-node 4` or `uv run`, may differ between machines.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

SHELLS = ("sh", "bash", "dash", "zsh")
MAX_SCRIPT_BYTES = 1 << 20  # of a shell script


@dataclass(frozen=True)
class TrainingCommand:
    """The code that a command runs, as far as the launcher can see it, and the arguments that it gets."""

    arguments: Sequence[str] = ()
    script: str = ""  # the Python file
    shell_text: str = ""  # the content of a shell script
    program: str = ""  # the name of a module whose code is not in the project


def training_command(command: Sequence[str]) -> TrainingCommand:
    """Find a Python file in the command, or else a module, the command of `sh -c`, or a shell script."""
    for index, word in enumerate(command):
        if word.endswith(".py") and os.path.isfile(word):
            return TrainingCommand(command[index + 1 :], script=word)
    for index, word in enumerate(command):
        following = command[index + 1 :]
        if word == "-m" and following:
            return _of_module(following)
        if word == "-c" and following and os.path.basename(command[index - 1]) in SHELLS:
            with suppress(ValueError):
                return training_command(shlex.split(following[0]))
        if _is_shell_script(command, index):
            return TrainingCommand(following, shell_text=" ".join(Path(word).read_text(errors="replace").split()))
    # The program's name is left out, since `trl sft` and `uv run trl sft` train the same.
    return TrainingCommand(command[1:])


def _of_module(words: Sequence[str]) -> TrainingCommand:
    """A launcher such as `python -m torch.distributed.run` may name another module."""
    module, *arguments = words
    path = module.replace(".", os.sep)
    for folder in (".", "src"):
        for file in (Path(folder, f"{path}.py"), Path(folder, path, "__main__.py")):
            if os.path.isfile(file):
                return TrainingCommand(arguments, script=str(file))
    if "-m" in arguments[:-1]:
        return _of_module(arguments[arguments.index("-m") + 1 :])
    return TrainingCommand(arguments, program=module)


def _is_shell_script(command: Sequence[str], index: int) -> bool:
    word = command[index]
    is_run_by_a_shell = index > 0 and os.path.basename(command[index - 1]) in SHELLS
    if not (word.endswith((".sh", ".bat", ".cmd", ".ps1")) or is_run_by_a_shell):
        return False
    return os.path.isfile(word) and os.access(word, os.R_OK) and os.path.getsize(word) <= MAX_SCRIPT_BYTES
