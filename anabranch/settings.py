"""Loads a run's settings.

Order of precedence, highest first: explicit argument (`--set rounds.quorum=2`), environment
(`ANABRANCH_ROUNDS__QUORUM=2`), file (`run.toml`), default.
"""

from __future__ import annotations

import logging
import os
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from anabranch._util.toml_files import TomlFile
from anabranch._util.values import unquoted
from anabranch.errors import SpecError
from anabranch.merge.names import COARSE
from anabranch.spec import REMOVED_FROM_JOB, RunSpec, parse_spec

log = logging.getLogger("anabranch")

ENVIRONMENT_PREFIX = "ANABRANCH_"

#: String options of the built-in tasks, which must not be parsed as numbers: a folder may be called 2024. They are
#: repeated here because importing the tasks requires torch.
TEXT_OPTIONS = {
    "gpt": frozenset({"data", "column", "encoding", "optimizer"}),
    "hf": frozenset(
        {
            "model",
            "data",
            "data_config",
            "split",
            "eval_data",
            "eval_split",
            "column",
            "columns",
            "encoding",
            "checksum",
            "optimizer",
            "dtype",
            "lora_targets",
            "revision",
        }
    ),
}


def load_spec(
    path: Path | None = None, *, overrides: Iterable[str] = (), environment: Mapping[str, str] | None = None
) -> RunSpec:
    """Read `run.toml` (or nothing), then the environment, then `section.key=value` overrides."""
    data: dict[str, Any] = {}
    file = _file(path) if path is not None else None
    if file is not None:
        data = _migrate(_read_nones(file.data), file.name)
        if not data:
            log.warning("%s is empty: using the default settings", file.name)
    typed = [(name, key, text) for name, key, text in from_environment(environment)]
    typed += [("", key, text) for key, text in map(_override, overrides)]
    return _with(data, typed, file)


def changed(spec: RunSpec, overrides: Iterable[str]) -> RunSpec:
    """Apply `section.key=value` overrides, including those of immutable settings. As with `--set`, an override also
    decides the settings whose defaults follow from it."""
    data = spec.model_dump(mode="json")
    typed = [("", *_override(item)) for item in overrides]
    values = {key: parse_value(text) for _, key, text in typed}
    if "rounds.inner_steps" in values or values.get("rounds.later_inner_steps") is not None:
        del data["rounds"]["adaptive"]
    if "workers.adoption" in values and spec.workers.codec in COARSE:
        del data["workers"]["codec"]
    return _with(data, typed)


def from_environment(environment: Mapping[str, str] | None = None) -> list[tuple[str, str, str]]:
    """Return (variable, key, text) for each setting. Raises `SpecError` for a variable that lacks an underscore."""
    found = []
    for name, text in sorted((os.environ if environment is None else environment).items()):
        if name.startswith(ENVIRONMENT_PREFIX) and "__" in name:
            key = name.removeprefix(ENVIRONMENT_PREFIX).lower().replace("__", ".").lstrip("_")
            found.append((name, key, unquoted(text)))
        elif name.startswith(ENVIRONMENT_PREFIX) and (meant := _meant(name)):
            raise SpecError(
                f"{name}: unknown variable; did you mean {meant}? Separate the parts with two underscores"
            )
    return found


def parse_value(text: str) -> object:
    """A TOML value if it is one (`2`, `0.5`, `true`, `[1, 2]`), else the bare string; `none` is None."""
    if text.lower() == "none":
        return None
    try:
        return tomllib.loads(f"x = {text}")["x"]
    except ValueError, RecursionError:  # not TOML, or beyond Python's digit or nesting limit
        return text


def _file(path: Path) -> TomlFile:
    if not path.exists():
        raise SpecError(f"--spec {path}: no such file; write one with `anabranch synchronizer --print-config`")
    return TomlFile.read(path, "--spec")


def _override(item: str) -> tuple[str, str]:
    key, separator, text = item.partition("=")
    if not separator:
        raise SpecError(f"--set {item!r}: expected section.key=value, for example rounds.quorum=2")
    return key.strip(), text.strip()


def _with(data: dict[str, Any], typed: Sequence[tuple[str, str, str]], file: TomlFile | None = None) -> RunSpec:
    """Apply overrides of the form (environment variable or "", key, text) and validate the result."""
    for _, key, text in typed:
        _assign(data, key, parse_value(text))
    _keep_text(data, {key: text for _, key, text in typed})
    givers = {key: name for name, key, _ in typed}

    def place(key: Sequence[str | int]) -> str:
        names = [".".join(map(str, key[:length])) for length in range(len(key), 0, -1)]
        overridden = next((name for name in names if name in givers), None)
        if overridden is not None:
            return givers[overridden]
        if file is not None and key:
            return file.place(key)
        return ""

    return parse_spec(data, place)


def _keep_text(data: dict[str, Any], typed: Mapping[str, str]) -> None:
    """Keep the run name and string task options verbatim, except for quotes and `none`."""
    task = data.get("task")
    if isinstance(task, dict):
        options = TEXT_OPTIONS.get(task.get("name", "gpt"), ())
    else:
        options = ()
    for key in ("name", *(f"task.options.{name}" for name in options)):
        if key in typed and not isinstance(parse_value(typed[key]), str | None):
            _assign(data, key, typed[key])


def _meant(name: str) -> str | None:
    """Suggest the correct name for a variable that lacks `__` but resembles a setting."""
    known = dict(_variables())
    plain = re.sub("_+", "_", name)
    options = f"{ENVIRONMENT_PREFIX}TASK_OPTIONS_"
    if plain.startswith(options):
        return f"{ENVIRONMENT_PREFIX}TASK__OPTIONS__{plain.removeprefix(options)}"
    return next((known[near] for near in get_close_matches(plain, known, 1, cutoff=0.93)), None)


def _variables() -> Iterator[tuple[str, str]]:
    """Yield (misspelling, correct name) pairs: a single underscore, or a missing section."""
    for section, values in RunSpec().model_dump().items():
        if isinstance(values, dict):
            for key in values:
                parts = section.upper(), key.upper()
                yield ENVIRONMENT_PREFIX + parts[1], ENVIRONMENT_PREFIX + "__".join(parts)
                yield ENVIRONMENT_PREFIX + "_".join(parts), ENVIRONMENT_PREFIX + "__".join(parts)
    yield f"{ENVIRONMENT_PREFIX}NAME", f"{ENVIRONMENT_PREFIX}_NAME"


def _read_nones(data: dict[str, Any]) -> dict[str, Any]:
    """TOML has no null: `"none"` in a section stands for it, as `none` does elsewhere."""
    converted = dict(data)
    for section, values in data.items():
        if isinstance(values, dict):
            converted[section] = {key: None if value == "none" else value for key, value in values.items()}
    return converted


def _migrate(data: dict[str, Any], file_name: str) -> dict[str, Any]:
    """Give the content of a `run.toml` its present form. `--print-config` has written every setting of its time."""
    job = data.get("job")
    if not isinstance(job, dict):
        return data
    for key in REMOVED_FROM_JOB:
        if job.get(key) is False:
            log.warning("%s: job.%s = false has no effect, since that setting no longer exists", file_name, key)
    return data | {"job": {key: value for key, value in job.items() if key not in REMOVED_FROM_JOB}}


def _assign(data: dict[str, Any], key: str, value: object) -> None:
    *path, last = key.split(".")
    for part in path:
        data = data.setdefault(part, {})
        if not isinstance(data, dict):
            raise SpecError(f"{key}: {part} is a value, not a section")
    data[last] = value
