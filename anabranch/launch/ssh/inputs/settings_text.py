"""Finds the values in a settings file that may be paths.

Each usual format has its own parser. People's files also have comments in JSON, templates and mistakes, so a tolerant
search reads whatever that parser refuses, and the formats without one. A value that is overlooked only costs a
proposal, since `check.py` notices what a script lacks.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

import yaml

from anabranch._util.text import unicode_encoding
from anabranch.launch.ssh.inputs import settings_parsers

MAX_READ_BYTES = 1 << 20
MAX_VALUES = 5000  # of one file
MAX_VALUE_LENGTH = 1024

SETTINGS = (".json", ".json5", ".jsonc", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin", ".data")
LISTS = (".txt", ".csv", ".tsv", ".jsonl", ".lst", ".list", ".scp")
WRAPPERS = (".sh", ".bash", ".zsh", ".slurm")

_QUOTED = r""" "(?P<double>(?:[^"\\\n]|\\.){0,1024})" | '(?P<single>[^'\n]{0,1024})' """
_REFERENCE = r"\$\{[^}\n]{0,200}\}"
#: A bare value may have spaces, and ends at punctuation. A colon ends it only before a space.
_BARE = rf"""(?:{_REFERENCE}|[^\s"'\#,:=\[\]{{}}|;]|:(?=\S)|(?<=\w)['\#](?=\w)|[ ](?=[^\s\#"'=:]))+"""
_TOKEN = re.compile(
    rf"(?:\#|(?<!\S)//[ ])[^\n]* | (?:-|[&!]\w+)[ ]"
    rf" | (?:{_QUOTED} | (?P<bare>(?![ ]){_BARE})) (?P<is_key>[ \t]*[:=])?",
    re.VERBOSE,
)
_WORD = re.compile(rf"""\#[^\n]* | (?:{_QUOTED} | (?P<bare>[^\s"'=,;()\\]+)) (?P<is_key>[ ]?=)?""", re.VERBOSE)
_VARIABLE = re.compile(r"\$\{(?:oc\.env:|env:)?([\w.]+)(?:(?::-|,)\s*([^}]*))?\}|\$(\w+)")
_CELL = re.compile(rf"^[ ]*\#[^\n]* | {_QUOTED} | (?P<bare>[^\s,;|][^\n\t,;|]*)", re.VERBOSE | re.MULTILINE)
_BEFORE_PATH = re.compile(r"[ =](?=[\"']?(?:~|\.\.?)?/)")
_FILE_BEFORE_LABEL = re.compile(r".*?\.[A-Za-z]\w{0,11}(?=[ :][^/]*$)")


class Value(NamedTuple):
    """A value in a settings file that may be a path, with the last key before it."""

    key: str
    text: str
    written: str  # as the file has it, with any escapes


def read(path: str) -> str:
    """Return the beginning of a text file in any usual encoding, or "" if it is none."""
    with suppress(OSError, ValueError):
        if os.path.isfile(path):  # A pipe would block.
            with open(path, "rb") as file:
                data = file.read(MAX_READ_BYTES)
            encoding = unicode_encoding(data)
            text = data.decode(encoding, "surrogateescape" if encoding.startswith("utf-8") else "replace")
            if len(data) == MAX_READ_BYTES:  # A path that is cut short would name a folder above it.
                text = text[: max(text.rfind("\n"), text.rfind(","), 0)]
            return "" if "\0" in text else text.replace("\r\n", "\n").replace("\r", "\n")
    return ""


def values_of(path: str) -> tuple[list[Value], bool]:
    """Return a file's values, and whether only its beginning was read. Of Python, those are its strings."""
    text = read(path)
    suffix = os.path.splitext(path)[1].lower()
    try:
        values = list(islice(_parsed_values(text, suffix), MAX_VALUES + 1))
    except (yaml.YAMLError, *settings_parsers.ERRORS):
        values = list(islice(_unparsed_values(text, suffix), MAX_VALUES + 1))
    is_cut = len(values) > MAX_VALUES
    with suppress(OSError):
        is_cut |= os.path.getsize(path) >= MAX_READ_BYTES
    return values[:MAX_VALUES], is_cut


def _parsed_values(text: str, suffix: str) -> Iterator[Value]:
    if suffix in (".yaml", ".yml"):
        return _yaml_values(text)
    if suffix in (".csv", ".tsv"):
        return _table_values(text)
    if suffix in settings_parsers.BY_SUFFIX:
        return _keyed_values(text, suffix)
    return _unparsed_values(text, suffix)


def _unparsed_values(text: str, suffix: str) -> Iterator[Value]:
    if suffix in LISTS and suffix != ".jsonl":
        return _listed_values(text)
    return _searched_values(text, suffix)


def _keyed_values(text: str, suffix: str) -> Iterator[Value]:
    """A parser drops the escapes, by which a machine must find the path in its copy of the file."""
    spellings: dict[str, set[str]] = {}
    for written, _ in set(re.findall(_QUOTED, text, re.VERBOSE)):
        if "/" in written:
            spellings.setdefault(_unescaped(written), set()).add(written)
    for key, meant in settings_parsers.BY_SUFFIX[suffix](text):
        if 0 < len(meant) <= MAX_VALUE_LENGTH:
            yield from (Value(key, meant, written) for written in sorted(spellings.get(meant, [meant])))
        if suffix in settings_parsers.INI and re.search(r"""[,;|="'\[]""", meant) and not _exists(meant):
            yield from _parts(key, meant)  # Each program has its own syntax for quotes and lists.


def _table_values(text: str) -> Iterator[Value]:
    for cell in settings_parsers.cells(text):
        if "/" not in cell:
            continue
        yield Value("", cell.strip(), cell.strip())
        if not _exists(cell):  # It may have several paths, or a label.
            yield from (part for part in _listed_values(cell) if part.text != cell)


def _exists(text: str) -> bool:
    return os.path.exists(os.path.expanduser(text))


def _parts(key: str, text: str) -> Iterator[Value]:
    return (part._replace(key=part.key or key) for part in _searched_values(text, ""))


def _yaml_values(text: str) -> Iterator[Value]:
    """The scanner builds no objects, so it accepts any tag."""
    key = ""
    previous = None
    anchored: dict[str, Value] = {}
    for token in islice(yaml.scan(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader)), 8 * MAX_VALUES):
        if isinstance(token, yaml.ScalarToken) and isinstance(previous, yaml.KeyToken):
            key = token.value
        elif isinstance(token, yaml.ScalarToken) and 0 < len(token.value) <= MAX_VALUE_LENGTH:
            meant = token.value.strip()
            is_quoted = token.style in ('"', "'")
            written = text[token.start_mark.index + 1 : token.end_mark.index - 1] if is_quoted else meant
            if isinstance(previous, yaml.TagToken):  # SpeechBrain refers to another key as in `!ref <root>/train`.
                meant = re.sub(r"<(\w+)>", r"${\1}", meant)
            elif isinstance(previous, yaml.AnchorToken):
                anchored[previous.value] = Value(key, meant, written)
            yield Value(key, meant, written)
            if "=" in meant or "," in meant or "\n" in meant:  # It may have a tool's options, or several paths.
                yield from _parts(key, meant)
        elif isinstance(token, yaml.AliasToken) and token.value in anchored:
            yield anchored[token.value]._replace(key=key)
        previous = token


def _listed_values(text: str) -> Iterator[Value]:
    """Spaces may belong to a path, or part it from an id and labels, as in `clip7 /data/day 1/7.wav 3`."""
    for cell in _CELL.finditer(text):
        written = cell["double"] or cell["single"] or cell["bare"] or ""
        for part in _BEFORE_PATH.split(written[:MAX_VALUE_LENGTH].strip()):
            if "/" in part and len(part) < MAX_VALUE_LENGTH:
                yield from (Value("", path, path) for path in _readings(part.strip(" \"'")))


def _readings(text: str) -> list[str]:
    """Nothing shows where a folder's name ends, so that is tried with and without its last words."""
    file = _FILE_BEFORE_LABEL.match(text)
    if file:
        return [file[0]]
    folder, _, name = text.rpartition("/")
    if " " not in name or _exists(text):
        return [text]
    return [text, f"{folder}/{name.partition(' ')[0]}"]


def _searched_values(text: str, name: str) -> Iterator[Value]:
    """Yield the values that a tolerant search finds in a text. `name` is the file's name or suffix."""
    is_python = name.endswith(".py")
    is_code = is_python or name.endswith(WRAPPERS)
    key = ""
    for token in (_WORD if is_code else _TOKEN).finditer(text):
        written = token["double"] or token["single"] or token["bare"]
        if not written or len(written) > MAX_VALUE_LENGTH:
            continue
        if token["is_key"] or (is_code and written.startswith("--")):
            if not (key.startswith("--") and written in ("type", "default")):  # as in `add_argument`
                key = written
        elif not (is_python and token["bare"]):
            yield Value(key, _unescaped(written) if token["double"] else written, written)
            key = "" if is_code else key  # Elsewhere, a list may follow.


def _unescaped(written: str) -> str:
    with suppress(ValueError):
        return str(json.loads(f'"{written}"'))
    return written


def variables_in(text: str) -> list[str]:
    """Return the names to which a value refers."""
    return [braced or plain for braced, _, plain in _VARIABLE.findall(text)]


def expanded(text: str, known: Mapping[str, str]) -> str:
    """Fill in `$HOME`, `${oc.env:DATA}` and `${paths.root}`. An unknown name at the start counts as `.`."""

    def value_of(found: re.Match[str]) -> str:
        name = (found[1] or found[3]).rpartition(".")[2]
        unknown = found[0] if found.start() else "."
        return known.get(name) or found[2] or unknown

    for _ in range(4):
        if len(text) <= MAX_VALUE_LENGTH:
            text = _VARIABLE.sub(value_of, text)
    return text
