"""Datasets that a run hands out in ranges: every worker has a copy, and is told which items to train on.

Anything with these three members will do (`Shards`). Given are a folder of text, a memory-mapped file of tokens, and
any map-style dataset (torch's, or Hugging Face's). `TokenBatch` is what one step of next-token prediction trains on.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, Protocol, Self, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from anabranch._util.shuffle import Indices, shuffled
from anabranch._util.values import folder
from anabranch.errors import UsageError
from anabranch.workers.arguments import whole
from anabranch.workers.data.corpus import ByteCorpus, load_corpus, windows


@dataclass(frozen=True, eq=False)
class TokenBatch:
    """A `Batch` for next-token prediction."""

    inputs: torch.Tensor  # int64 [B, T]
    targets: torch.Tensor  # int64 [B, T]

    @classmethod
    def of(cls, windows: NDArray[Any]) -> Self:
        """From rows of T + 1 tokens, integers [B, T + 1]: each is predicted from those before it."""
        tokens = torch.from_numpy(windows.astype(np.int64, copy=False))
        return cls(tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous())

    @property
    def tokens(self) -> int:
        return self.targets.numel()

    def to(self, device: torch.device) -> Self:
        return type(self)(self.inputs.to(device), self.targets.to(device))


T_co = TypeVar("T_co", covariant=True)
T = TypeVar("T")

_PROBES = 256  # pieces of a token file that its fingerprint covers
_PROBE_TOKENS = 2048
_ITEMS_LOOKED_AT = 64  # of a map-style dataset
_NAME_IT = "give it a name that is the same on every machine: MapStyle(dataset, collate, name)"


class Shards(Protocol[T_co]):
    """A dataset of numbered items. Every worker of a run has the same one, or is refused."""

    @property
    def fingerprint(self) -> str:
        """Hexadecimal, 16 to 64 digits: equal for equal data."""

    def __len__(self) -> int:
        """Items."""

    def batch(self, indices: Indices, epoch: int) -> T_co:
        """What these items, int64 [n], make up in this epoch (counted from 0), on the CPU."""


class TokenWindows:
    """A long row of tokens, cut into windows of `length` inputs, each with the token after it as the last target.

    Windows do not overlap. From epoch to epoch their boundaries move, so not every epoch cuts at the same places.
    """

    def __init__(self, tokens: NDArray[Any], length: int, fingerprint: str) -> None:
        """`tokens`: integers [n], for example a `numpy.memmap`. `UsageError` if they are too few."""
        length = whole("length", length)
        self._tokens = tokens
        self._length = length
        self.fingerprint = fingerprint
        self._count = (tokens.size - 1) // length - 1  # one less, for the boundaries to move
        if self._count < 1:
            raise UsageError(
                f"{tokens.size} tokens are too few for windows of {length}: at least {2 * length + 1} are needed"
            )

    def __len__(self) -> int:
        return self._count

    def windows(self, indices: Indices, epoch: int) -> NDArray[np.int64]:
        """[n, length + 1]"""
        offset = int(shuffled(self._length, "offset", epoch)[0])
        return windows(self._tokens, indices * self._length + offset, self._length).astype(np.int64)

    def batch(self, indices: Indices, epoch: int) -> TokenBatch:
        """Inputs and targets, int64 [n, length]."""

        return TokenBatch.of(self.windows(indices, epoch))


def text_folder(directory: str | Path | None, length: int, encoding: str = "") -> TokenWindows:
    """The training bytes of a folder of text (`workers/data/corpus.py`), in windows of `length`. `encoding`: of its
    files, which then become UTF-8; empty: bytes as they are."""
    return text_windows(load_corpus(None if directory is None else folder(directory), encoding=encoding), length)


def text_windows(corpus: ByteCorpus, length: int) -> TokenWindows:
    """The training bytes of a corpus, in windows of `length`."""
    return TokenWindows(corpus.train, length, hashlib.sha256(corpus.train.data).hexdigest())


def token_file(path: str | Path, length: int, dtype: str = "uint16") -> TokenWindows:
    """A file that holds nothing but token ids, memory-mapped; `dtype` as numpy names it, little endian. One that
    `numpy.save` wrote says itself what it holds.

    Its fingerprint covers the size and pieces spread evenly over the file: reading all of it could take minutes.
    """
    kind, place = np.dtype(dtype).newbyteorder("<"), folder(path)
    try:
        if _begins_with(place, np.lib.format.MAGIC_PREFIX):
            tokens = np.load(place, mmap_mode="r").reshape(-1)
            kind = tokens.dtype
        else:
            tokens = np.memmap(place, dtype=kind, mode="r")
    except (OSError, ValueError) as error:
        raise UsageError(f"{path} cannot be mapped as {dtype} tokens: {error}") from None
    starts = np.linspace(0, max(0, tokens.size - _PROBE_TOKENS), num=_PROBES).astype(np.int64)
    digest = hashlib.sha256(f"{tokens.size}:{kind.str}".encode())
    for start in starts:
        digest.update(tokens[start : start + _PROBE_TOKENS].tobytes())
    return TokenWindows(tokens, length, digest.hexdigest())


def _begins_with(path: Path, mark: bytes) -> bool:
    with path.open("rb") as file:
        return file.read(len(mark)) == mark


class MapStyle(Generic[T]):
    """A dataset with `len` and `[index]`, as torch and Hugging Face have them; `collate` makes a batch of items.

    It is told from others by its length and some of its items, so a copy on another machine is the same dataset. One
    whose items change from call to call (augmentation) needs a `name` that is the same everywhere.
    """

    def __init__(self, dataset: Any, collate: Callable[[Sequence[Any]], T], name: str = "") -> None:
        self._dataset = dataset
        self._collate = collate
        digest = hashlib.sha256(f"{len(dataset)}:{name}".encode())
        for index in [] if name else np.linspace(0, len(dataset) - 1, num=min(_ITEMS_LOOKED_AT, len(dataset))):
            _add(digest, dataset[int(index)])
        if not name and len(dataset) and not _same(dataset[0], dataset[0]):
            raise UsageError(
                f"MapStyle: the items of this {type(dataset).__name__} change from call to call; {_NAME_IT}"
            )
        self.fingerprint = digest.hexdigest()

    def __len__(self) -> int:
        return len(self._dataset)

    def batch(self, indices: Indices, epoch: int) -> T:
        return self._collate([self._dataset[int(index)] for index in indices])


def _same(one: Any, other: Any) -> bool:
    digests = [hashlib.sha256(), hashlib.sha256()]
    for digest, item in zip(digests, (one, other), strict=True):
        _add(digest, item)
    return digests[0].digest() == digests[1].digest()


def _add(digest: Any, value: Any) -> None:
    """Take in what an item holds, alike on every machine."""
    if isinstance(value, torch.Tensor):
        value = (value.float() if value.dtype == torch.bfloat16 else value).detach().cpu().numpy()
    if isinstance(value, np.ndarray) and value.dtype.hasobject:
        value = value.tolist()  # its bytes are addresses: rows of different length, text of pandas
    if isinstance(value, np.ndarray | np.generic):
        digest.update(f"{value.dtype.str}{value.shape}".encode())
        digest.update(value.tobytes())
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            _add(digest, str(key))
            _add(digest, value[key])
    elif isinstance(value, list | tuple):
        digest.update(f"[{len(value)}]".encode())
        for item in value:
            _add(digest, item)
    elif value is None or isinstance(value, str | bytes | int | float):
        digest.update(repr(value).encode("utf-8", "surrogateescape") + b";")
    else:
        raise UsageError(f"MapStyle: items hold a {type(value).__name__}, which cannot be compared; {_NAME_IT}")
