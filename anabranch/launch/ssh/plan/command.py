"""Reads the user's command: the variables that it sets, the paths that it names, and how they map to a machine."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.launch.hook.guards import starts_ranks

_ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)=(.*)", re.ASCII | re.DOTALL)
_TRACKERS = re.compile(r"(report.to|log.with|logger)=\w+$")
#: The last part of an option's name, as in `--output_dir`, `--save-path` or `trainer.default_root_dir=`.
_OUTPUT_OPTION = re.compile(
    r"o|out|save|(\w+_)?(outputs?|outdir|outfile|savedir|logdir|dirpath)|(\w+_)?(out|outputs?|save)_(dir|path|folder"
    r"|file|root|to)|(\w+_)?(logs?|logging|default_root)_(dir|folder|root)"
)
#: A script may also read from these. Within the project a placeholder notices that, but outside it nothing would.
_UNCERTAIN_OPTION = re.compile(r"(\w+_)?(results?|work|exp|experiment|run|checkpoints?|ckpt)_(dir|folder|root)")


def split_variables(command: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Separate leading words such as `CUDA_VISIBLE_DEVICES=0`, also after `env`, from the program."""
    words = list(command)
    if words[0] == "env" and len(words) > 1 and _ASSIGNMENT.fullmatch(words[1]):
        del words[0]
    variables = {}
    while words:
        assignment = _ASSIGNMENT.fullmatch(words[0])
        if assignment is None:
            break
        variables[assignment[1]] = assignment[2]
        del words[0]
    if not words:
        raise UsageError("the command only sets variables: write the program after them")
    return variables, words


def starts_its_own_ranks(command: Sequence[str]) -> bool:
    """Whether the command begins with a launcher such as torchrun.

    A wrapper that starts one is noticed on the machine, at the cost of a second start.
    """
    words = list(command)
    return any(starts_ranks(Path(word).name, words[index + 1 :]) for index, word in enumerate(words[:8]))


def paths_in(arguments: Sequence[str]) -> list[str]:
    """Return the words that may be paths, also within `--data=a,b` and `data.files=[a,b]`."""
    parts = []
    for previous, word in pairwise(["", *arguments]):
        if _TRACKERS.search(f"{previous}={word}"):  # `--report_to wandb` does not mean the folder of that name.
            continue
        parts += [word, word.partition("=")[2], *re.split(r"[=,\[\]]", word)]
    return [part for part in dict.fromkeys(parts) if part and "\0" not in part and os.path.normpath(part) not in "./"]


def split_outputs(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the values of options such as `--output_dir`, and the other arguments."""
    outputs = []
    others = []
    for option, value, words in _options(arguments):
        name = option.lstrip("-+").rpartition(".")[2].replace("-", "_").lower()
        is_inside = not value.startswith(("/", "~", ".."))
        is_output = _OUTPUT_OPTION.fullmatch(name) or option.endswith("hydra.run.dir")
        if is_output or (is_inside and _UNCERTAIN_OPTION.fullmatch(name)):
            outputs += paths_in([value])[:1]
        else:
            others += words
    return outputs, others


def _options(arguments: Sequence[str]) -> Iterator[tuple[str, str, list[str]]]:
    """Yield each option with its value and its words. A positional argument has no option."""
    words = list(arguments)
    while words:
        word = words.pop(0)
        option, has_value, value = word.partition("=")
        if has_value:
            yield option, value, [word]
        elif word.startswith("-") and words and not words[0].startswith("-"):
            value = words.pop(0)
            yield word, value, [word, value]
        else:
            yield "", word, [word]


def names_of(root: Path) -> list[str]:
    """Return the ways in which a command may write the project's folder, the longest first."""
    names = {str(root)}
    logical = os.environ.get("PWD", "")  # A shell keeps the links by which it has come.
    if os.path.isabs(logical) and Path(logical).resolve() == root:
        names.add(logical)
    home = Path.home()
    names |= {f"~/{Path(name).relative_to(home)}" for name in names if Path(name).is_relative_to(home)}
    return sorted(names, key=len, reverse=True)


def mapped(text: str, names: Sequence[str], folder: str) -> str:
    """Replace the project's absolute path, wherever it begins a path within the text, by `folder`."""
    if not names:
        return text
    start = r"(?<![\w./~-])|(?<=://)|(?<=:///)"  # also in `file://` and `sqlite:///`
    pattern = rf"(?:{start})({'|'.join(map(re.escape, names))})(?=$|[/,:\]}}\"' ])"
    return re.sub(pattern, lambda _: folder, text)
