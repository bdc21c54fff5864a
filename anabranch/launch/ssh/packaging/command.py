"""Reads the user's command: the variables that it sets, the paths that it names, and how they map to a machine."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.hook.guards import starts_ranks

_ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)=(.*)", re.ASCII | re.DOTALL)
_KEY = re.compile(r"([^=,]+)=(.*)", re.DOTALL)
_TRACKERS = re.compile(r"(\w+_)?(report_to|log_with|logger)")
#: The options and settings whose value is a path even if it is a bare word. Hydra's `paths=` chooses a group.
_PATH_OPTION = re.compile(
    r"\w*(dirs?|directory|folders?|path|root)|\w+_paths"
    r"|(\w+_)?(files?|filename|resume|checkpoint|ckpt|weights|pretrained|load|from|inputs?)"
)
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
    """Return the values that may be paths, also within `--data=a,b` and `data.files=[a,b]`. A key is no value."""
    return list(dict.fromkeys(value for _, value in values(arguments)))


def certain_paths(arguments: Sequence[str], start: Path) -> list[str]:
    """Return the values by which the user has surely named a path, and so has asked to send it even if it is ignored.

    A bare word such as `data` may be a subcommand, a module or a choice. It needs an option that takes a path.
    """
    found = []
    for option, value in values(arguments):
        name = plain_name(option)
        takes_data = option.startswith("-") and name.rpartition("_")[2] == "data"  # Hydra's `data=` is a choice.
        is_file_name = "." in value and os.path.isfile(start / value)
        if "/" in value or is_file_name or takes_data or is_path_option(name):
            found.append(value)
    return list(dict.fromkeys(found))


def values(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each value with its option or key, which may be ""."""
    option = ""
    for word in arguments:
        for key, value in _parts(option, word):
            is_tracker = _TRACKERS.fullmatch(plain_name(key)) and "/" not in value  # as in `--report_to wandb`
            if not is_tracker and "\0" not in value and os.path.normpath(value) not in (".", "/"):
                yield key, value
        if word.startswith("-"):
            option = "" if "=" in word else word
        elif not option.endswith(("dirs", "folders", "paths", "files")):  # These may take several words.
            option = ""


def _parts(option: str, text: str) -> Iterator[tuple[str, str]]:
    """The whole text comes first, because a file may be called `epoch=3.ckpt`."""
    pending = [(option, text)]
    for key, value in pending:
        if not value.startswith("-"):
            yield key, value
        setting = _KEY.fullmatch(value)
        pieces = re.split(r"[,\[\]]", value)
        if setting:
            pending.append((setting[1], setting[2]))
        elif len(pieces) > 1:
            pending += [(key, piece) for piece in pieces]


def is_path_option(name: str) -> bool:
    return _PATH_OPTION.fullmatch(name) is not None


def is_output_option(name: str) -> bool:
    return _OUTPUT_OPTION.fullmatch(name) is not None


def may_be_output_option(name: str) -> bool:
    return _UNCERTAIN_OPTION.fullmatch(name) is not None


def plain_name(option: str) -> str:
    """Turn `--trainer.save-dir` into `save_dir`."""
    return option.lstrip("-+").rpartition(".")[2].replace("-", "_").lower()


def split_outputs(arguments: Sequence[str], subfolder: str = "") -> tuple[list[str], list[str]]:
    """Return the values of options such as `--output_dir`, and the other arguments."""
    outputs = []
    others = []
    for option, value, words in _options(arguments):
        name = plain_name(option)
        from_root = os.path.normpath(os.path.join(subfolder, value))
        is_inside = not value.startswith("~") and not from_root.startswith(("/", ".."))
        is_output = is_output_option(name) or option.endswith("hydra.run.dir")
        if is_output or (is_inside and may_be_output_option(name)):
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
    if os.path.isabs(logical):
        names |= {str(folder) for folder in (Path(logical), *Path(logical).parents) if folder.resolve() == root}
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
