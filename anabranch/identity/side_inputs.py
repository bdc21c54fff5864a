"""Digests the inputs that can change a model without showing in the script's objects, its data or its first loss.

An argument may only seed a library. A file may hold the held-out rows that choose the best checkpoint, or be read
only in the second epoch. Such inputs may differ between the machines of a job, but a job that has finished is served
again only if they are the same.
"""

from __future__ import annotations

import io
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress

from blake3 import blake3

from anabranch.hook.marks import is_placeholder
from anabranch.hook.options import files_seen
from anabranch.identity.disclosure.schema import is_omitted
from anabranch.identity.inputs import arguments
from anabranch.inspection.computed_names import computed_names
from anabranch.inspection.machine import plain_name, short_digest
from anabranch.inspection.source_code import SourceCode, is_project
from anabranch.queue.protocol.host import SIDE_INPUT, Input

MAX_FILES = 32
MIN_FILE_BYTES = 256  # A smaller file may hold a password, whose digest would help to guess it.
PART_BYTES = 1 << 20
MAX_PARTS = 16  # of one file, evenly spread


def side_inputs(inputs: Mapping[str, Input], source: SourceCode, ignored: Collection[str]) -> dict[str, str]:
    """Return entries for an outline's details. `ignored` are the names of `launch --ignore`."""
    values = _of_values(inputs, source, set(map(plain_name, ignored)))
    files = _of_files({*source.texts, *arguments(sys.argv[1:]).values()})
    found = {"an argument, variable or setting that the code computes with": values}
    found |= {f"the file {name}": digest for name, digest in files.items() if name not in ignored}
    return {f"{SIDE_INPUT}{name}": digest for name, digest in found.items()}


def _of_values(inputs: Mapping[str, Input], source: SourceCode, excused: Collection[str]) -> str:
    values = [
        (plain_name(given.name), given.digest)
        for given in inputs.values()
        if given.role == "value" and not ("output" in given.sets or given.content or is_omitted(given.name))
    ]
    if values and len(source.trees) == len(source.digests):  # Otherwise the unparsed code may use any of them.
        used = {name.lower() for name in computed_names(source.trees)}
        values = [(name, digest) for name, digest in values if name in used or name.isdecimal()]
    return short_digest(str(sorted(value for value in values if value[0] not in excused)))


def _of_files(texts: Collection[str]) -> dict[str, str]:
    """Return a digest for each name of a file. The code and the settings are compared by their meaning instead."""
    seen = files_seen()
    named = {os.path.abspath(text) for text in texts if "." in text and os.path.lexists(text)}
    paths = (named | seen.data) - {*seen.read, *seen.run, *seen.written}
    digests = defaultdict[str, list[str]](list)
    for path in sorted(filter(is_project, paths), key=lambda path: (path not in named, path)):
        if len(digests) < MAX_FILES and (digest := _digest_of(path)):
            digests[os.path.basename(path)].append(digest)
    return {name: short_digest(str(sorted(found))) for name, found in digests.items()}


def _digest_of(path: str) -> str:
    """`open` would count as a read of the script's own."""
    with suppress(OSError):
        if os.path.lexists(path) and os.path.isfile(path) and not is_placeholder(path):
            size = os.path.getsize(path)
            digest = blake3(str(size).encode())
            with io.FileIO(path) as file:
                for start in range(0, size, max(PART_BYTES, size // MAX_PARTS)):
                    file.seek(start)
                    digest.update(file.read(PART_BYTES))
            return digest.hexdigest() if size >= MIN_FILE_BYTES else ""
    return ""
