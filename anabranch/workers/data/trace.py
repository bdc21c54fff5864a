"""A worker's training trace (`--diary FOLDER`): the inputs of `anabranch replay train` that the run does not record.

It is only useful where training is bit-reproducible, so it stays local. Each process writes one file of msgpack
arrays, whose first item is the entry's kind:

    began     the run's definition, the worker's name, its own task and options, the releases of torch and Anabranch
    life      number of the incarnation that follows
    seeded    seed of the worker's own batches
    took      epoch and indices of a batch of the shared dataset
    step      a training step, and its learning rate
    adopted   fragment, digest of the version, whether unmerged work was kept, tokens of ours that were in it
    recovered fragments that were not finite and went back to their bases, and with them the optimizer's averages
    copied    fragment, digest of its base, tokens: a Δ, which may have been sent
    parcel    fragment, number, tokens, and the buffer elements whose whole Δ it has: a pushed update
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgpack

from anabranch._util.shuffle import Indices
from anabranch._version import VERSION
from anabranch.errors import UsageError
from anabranch.workers.data.datasets import Shards

log = logging.getLogger("anabranch.worker")

SUFFIX = ".diary"


class TrainingTrace:
    """Writes the trace from which a worker's training can be replayed.

    The training thread writes it, and flushes it before each contribution so that a crash loses nothing needed.
    """

    def __init__(self, folder: Path, name: str, about: dict[str, Any]) -> None:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._file = (folder / f"{name}-{secrets.token_hex(4)}{SUFFIX}").open("wb")
        except OSError as error:
            raise UsageError(f"--diary {folder}: cannot be written: {error.strerror}") from None
        self._pack = msgpack.Packer().pack
        self.note("began", {"name": name, "release": VERSION, **about})

    def note(self, what: str, *details: Any) -> None:
        """Append an entry. A write error ends the trace, but not training."""
        if self._file.closed:
            return
        try:
            self._file.write(self._pack([what, *details]))
            if what in ("copied", "parcel"):  # it may be sent at once
                self._file.flush()
        except OSError as error:
            log.warning(
                "stopped writing the training trace; training continues: %s: %s", self._file.name, error.strerror
            )
            self.close()

    def close(self) -> None:
        with suppress(OSError):  # closing retries the failed write
            self._file.close()


class Noted[T]:
    """A shared dataset that records each batch in a training trace."""

    def __init__(self, shards: Shards[T], trace: TrainingTrace) -> None:
        self._shards = shards
        self._trace = trace
        self.fingerprint = shards.fingerprint

    def __len__(self) -> int:
        return len(self._shards)

    def batch(self, indices: Indices, epoch: int) -> T:
        self._trace.note("took", epoch, [int(index) for index in indices])
        return self._shards.batch(indices, epoch)


def read_trace(path: Path) -> Iterator[list[Any]]:
    """Yield the entries in order, ignoring a truncated last one."""
    with path.open("rb") as file:
        yield from msgpack.Unpacker(file)
