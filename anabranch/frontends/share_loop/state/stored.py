"""Reads what a loop's workers have stored among the job's facts. No other module knows the earlier forms.

A stored record is a list of the scheduler calls, the `state` dictionary, and a compressed description of all other
effects. A fact never changes, so one that a job has under an earlier key is looked up there.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import Any, NamedTuple

from anabranch.engines.facts import JobFacts
from anabranch.frontends.share_loop.state.variables import Path, path_text
from anabranch.identity.disclosure.references import References
from anabranch.queue.protocol.messages import unpack

MAX_BYTES = 2**24  # of a decompressed description


class StepRecord(NamedTuple):
    """How a script's state has changed at one point of its loop. Private texts appear as references."""

    calls: list[Any]  # of the schedulers
    declared: dict[Any, Any]  # the `state` dictionary
    values: list[Any]  # the changes of variables, as `values.py` describes them
    kept: list[Any]  # the paths of the kept tensors that have changed, each with whether it accumulates
    files: list[tuple[str, int, str]]  # the name, step and folder of each saved file
    trained: list[Any]  # which parameters require a gradient, if that has changed
    built: str  # names an object that only the script itself can create


def migrate(stored: list[Any], references: References) -> StepRecord:
    """Return a stored record of any release in the present form."""
    calls, declared, *described = stored
    effects = {}
    if described:  # The earliest records end before it.
        effects = unpack(zlib.decompressobj().decompress(described[0], MAX_BYTES))
    files = []
    for name, step, *folder in effects.get("files", []):
        if folder:
            files.append((name, step, folder[0]))
        else:  # An entry without a folder has its name in plain text.
            files.append((references.of(name), step, ""))
    return StepRecord(
        calls=calls,
        declared=declared,
        values=effects.get("values", []),
        kept=effects.get("kept", []),
        files=files,
        trained=effects.get("trained", []),
        built=str(effects.get("built", "")),
    )


def file_key(digest: str, references: References) -> str:
    """Return the key of the fact that says at which step a file with this digest was saved."""
    return f"file {references.of(digest)[1:]}"


def step_of_file(facts: JobFacts, digest: str, references: References) -> int:
    """Return the step at which a worker has saved a file with this digest, or -1. Its key may be the plain digest."""
    for key in (file_key(digest, references), f"file {digest}"):
        step = facts.known(key)
        if step is not None:
            return int(step)
    return -1


def final_key(facts: JobFacts, path: Path, references: References) -> str:
    """Return the key of a holder's final tensors. It hides the path's private parts, unless the job has it plain."""
    plain = _final_key(path)
    if facts.known(plain) is not None:
        return plain
    return _final_key(references.hidden_path(path))


def _final_key(path: Iterable[Any]) -> str:
    # The host keeps the blobs of the facts whose keys begin like this.
    return f"average or copy {path_text(tuple(path))[-100:]}"


def averages_as_weights(facts: JobFacts, paths: Iterable[Path]) -> dict[Path, Any]:
    """Return each `ema` that a job of release 0.7 has stored as a set of the model's weights, with its counters."""
    averages = [path for path in paths if path[0] == "ema"]
    keys = [(path, f"{name} {path[1]}") for path in averages for name in ("average", "average of epochs")]
    return {path: fact for path, key in keys if (fact := facts.known(key))}
