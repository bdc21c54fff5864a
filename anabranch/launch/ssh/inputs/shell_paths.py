"""Finds the paths that a shell script or a Makefile looks for by itself, which no wrapper of Python's functions sees.

`if [ -f .env ]; then source .env; fi` and `for part in data/*` raise no error if those files are missing. The script
then trains with other settings, or on less data.
"""

from __future__ import annotations

import glob
import os
import re
from collections import ChainMap
from collections.abc import Iterator, Mapping

from anabranch.launch.ssh.inputs import settings_text

_WORD = r"""(?:"[^"\n]*"|'[^'\n]*'|\$\{[^}\n]*\}|[^\s"';|&<>()`])+"""
_ASSIGNMENT = re.compile(rf"(?m)^\s*(?:export\s+)?(\w+)[ \t]*[:?]?=[ \t]*({_WORD})")
_OWN_FOLDER = re.compile(r"""\$\(\s*dirname\s+"?\$\{?(0|BASH_SOURCE(\[0\])?)\}?"?\s*\)""")
#: Each of these is followed by words that the shell looks up.
_LOOKUP = re.compile(
    rf"""(?mx)(?:
        (?:\[|\btest|\s-[ao]|&&|\|\|)\s+(?:!\s+)?-[defrs]
        | (?:^|[;&|({{]|\bthen|\bdo)\s*(?:source|\.|-include)
        | \bfor\s+\w+\s+in
        | (?:\$\(|`|<\(|^\s*)(?:ls|cat|find|grep|head|wc|wildcard)
        | (?<![<\d])<(?![<(&])
    )[ \t]+((?:{_WORD}[ \t]*)+)"""
)
_SUBSTITUTION = re.compile(r"\$\(([^()\n]*)\)|`([^`\n]*)`")
_NEW_NAME = re.compile(r"\b(date|mktemp|uuidgen)\b")
_LOOP_VARIABLE = re.compile(r"\b(?:for|read(?:\s+-r)?)\s+(\w+)")
_OUTPUT = "${output_of_a_command}"
_QUOTED = re.compile(r""""[^"\n]*"|'[^'\n]*'""")
_HARMLESS_LINE = re.compile(r"(?m)^.*\b(mkdir|rm)\s.*$|\bif\b.*\s+then\s+(mkdir|rm)\s.*|(^|\s)#.*")


def sought_in(code: str, start: str, environment: Mapping[str, str]) -> Iterator[str]:
    """Yield the existing paths that the code tests, reads or finds by a wildcard, if it runs in `start`.

    A loop's variable and a command's output, as in `data/$(hostname).csv`, stand for any text. The `environment` has
    the script's arguments under their numbers.
    """
    code = _OWN_FOLDER.sub(".", _HARMLESS_LINE.sub("", code.replace("\\\n", " ")))
    computed = _SUBSTITUTION.sub(_stand_in_for, code)
    assigned = {name: _unquoted(value) for name, value in _ASSIGNMENT.findall(computed)}
    for name, value in assigned.items():  # as in DATA=${DATA:-data}
        if name in settings_text.variables_in(value):
            assigned[name] = settings_text.expanded(value, environment)
    known = ChainMap(dict.fromkeys(_LOOP_VARIABLE.findall(code), "*"), assigned, dict(environment))
    words = [word for listed in _LOOKUP.findall(f"{code}\n{computed}") for word in re.findall(_WORD, listed)]
    words += [word for word in re.findall(_WORD, code) if "*" in _QUOTED.sub("", word) and "=" not in word]
    for word in dict.fromkeys(words):
        pattern = os.path.expanduser(settings_text.expanded(_unquoted(word), known).replace(_OUTPUT, "*"))
        if pattern.strip("./*"):  # That would be the whole project.
            yield from matches_of(pattern, start)


def matches_of(pattern: str, start: str) -> list[str]:
    return [
        os.path.normpath(os.path.join(start, path)) for path in glob.iglob(pattern, root_dir=start, recursive=True)
    ]


def _stand_in_for(substitution: re.Match[str]) -> str:
    """Replace a command's output by a variable. A name that is new in each run matches no file of an earlier one."""
    command = substitution[1] or substitution[2] or ""
    if _NEW_NAME.search(command):
        return "$RANDOM"
    if command == "pwd":
        return "."
    return f"${{{command}}}" if command.isupper() else _OUTPUT  # A Makefile's variables look like commands.


def _unquoted(word: str) -> str:
    return word.replace('"', "").replace("'", "")
