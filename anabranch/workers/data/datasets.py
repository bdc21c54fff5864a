"""Shared datasets (`Shards`): every worker has a copy, and the run assigns ranges of items to train on."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, Self

import numpy as np
import torch
from numpy.typing import NDArray

from anabranch._util.shuffle import Indices, shuffled
from anabranch._util.values import folder
from anabranch.errors import UsageError
from anabranch.workers.common.arguments import whole
from anabranch.workers.data.corpus import ByteCorpus, load_corpus, windows


@dataclass(frozen=True, eq=False)
class TokenBatch:
    """A batch for next-token prediction.

    Attributes:
        inputs: Token ids, int64 `[B, T]`.
        targets: The next token at each position, int64 `[B, T]`.
    """

    inputs: torch.Tensor
    targets: torch.Tensor

    @classmethod
    def of(cls, windows: NDArray[Any]) -> Self:
        """Build a batch from integer `windows` of shape `[B, T + 1]`."""
        tokens = torch.from_numpy(windows.astype(np.int64, copy=False))
        return cls(tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous())

    @property
    def tokens(self) -> int:
        """The number of predictions, `B * T`."""
        return self.targets.numel()

    def to(self, device: torch.device) -> Self:
        """Return this batch on `device`."""
        return type(self)(self.inputs.to(device), self.targets.to(device))


_PROBES = 256  # pieces of a token file that its fingerprint covers
_PROBE_TOKENS = 2048
_ITEMS_LOOKED_AT = 64  # items of a map-style dataset that its fingerprint covers
_NAME_IT = "give it a name that is the same on every machine: MapStyle(dataset, collate, name)"


class Shards[T](Protocol):
    """An indexable dataset for `session.batches`. A worker whose dataset differs from the run's is rejected."""

    @property
    def fingerprint(self) -> str:
        """A string of 16 to 64 hexadecimal digits that is equal for equal data."""

    def __len__(self) -> int:
        """Return the number of items."""

    def batch(self, indices: Indices, epoch: int) -> T:
        """Return a CPU batch of the items at `indices` (int64 `[n]`) for the zero-based `epoch`."""


class TokenWindows:
    """A `Shards` dataset of non-overlapping token windows, whose boundaries shift with each epoch.

    Args:
        tokens: A one-dimensional integer array, such as a `numpy.memmap`.
        length: Input tokens per window. The following token is the last target.
        fingerprint: Identifies the data; see `Shards.fingerprint`.

    Raises:
        UsageError: There are fewer than `2 * length + 1` tokens.
    """

    def __init__(self, tokens: NDArray[Any], length: int, fingerprint: str) -> None:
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
        """Return the windows at `indices` as an array of shape `[n, length + 1]`."""
        offset = int(shuffled(self._length, "offset", epoch)[0])
        return windows(self._tokens, indices * self._length + offset, self._length).astype(np.int64)

    def batch(self, indices: Indices, epoch: int) -> TokenBatch:
        """Return the windows at `indices` as inputs and targets of shape `[n, length]`."""

        return TokenBatch.of(self.windows(indices, epoch))


def text_folder(directory: str | Path | None, length: int, encoding: str = "") -> TokenWindows:
    """Load a folder of text as a byte-level dataset.

    Args:
        directory: The folder, or `None` for the sources of Python's standard library.
        length: Input bytes per window.
        encoding: The encoding of the files that are not Unicode. By default, it is detected. All text becomes UTF-8.

    Returns:
        The training split. At most 32 MiB are read, of which about 5 % are held out.

    Raises:
        UsageError: The folder has too little text, or a file cannot be read or decoded.
    """
    return text_windows(load_corpus(None if directory is None else folder(directory), encoding=encoding), length)


def text_windows(corpus: ByteCorpus, length: int) -> TokenWindows:
    """Return the training bytes of a corpus as a dataset of windows with `length` inputs."""
    return TokenWindows(corpus.train, length, hashlib.sha256(corpus.train.data).hexdigest())


def token_file(path: str | Path, length: int, dtype: str = "uint16") -> TokenWindows:
    """Memory-map a file of token ids as a dataset.

    Args:
        path: A raw little-endian array, or a file written by `numpy.save`.
        length: Input tokens per window.
        dtype: The numpy dtype of a raw file.

    Returns:
        The dataset. Its fingerprint covers the size and evenly spaced samples, since a full hash could take minutes.

    Raises:
        UsageError: The file cannot be mapped or is too short.
    """
    place = folder(path)
    try:
        kind = np.dtype(dtype).newbyteorder("<")
    except TypeError, ValueError, SyntaxError:
        raise UsageError(f"{path}: dtype = {dtype!r} is unknown; use an integer type such as uint16") from None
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


class MapStyle[T]:
    """Adapts a map-style dataset from torch or Hugging Face to `Shards`.

    Args:
        dataset: An object that supports `len` and indexing. Its length and a sample of items form the fingerprint.
        collate: Builds a batch from a list of items.
        name: Replaces the sample in the fingerprint, for example with random augmentation. Must match on all workers.

    Raises:
        UsageError: No `name` is given, and the items are not deterministic or have an unsupported type.
    """

    def __init__(self, dataset: Any, collate: Callable[[Sequence[Any]], T], name: str = "") -> None:
        self._dataset = dataset
        self._collate = collate
        digest = hashlib.sha256(f"{len(dataset)}:{name}".encode())
        if not name:
            for index in np.linspace(0, len(dataset) - 1, num=min(_ITEMS_LOOKED_AT, len(dataset))):
                _add(digest, dataset[int(index)])
        if not name and len(dataset) and not _same(dataset[0], dataset[0]):
            raise UsageError(
                f"MapStyle: the items of this {type(dataset).__name__} change from call to call; {_NAME_IT}"
            )
        self.fingerprint = digest.hexdigest()

    def __len__(self) -> int:
        return len(self._dataset)

    def batch(self, indices: Indices, epoch: int) -> T:
        """Collate the items at `indices`."""
        return self._collate([self._dataset[int(index)] for index in indices])


def _same(one: Any, other: Any) -> bool:
    digests = [hashlib.sha256(), hashlib.sha256()]
    for digest, item in zip(digests, (one, other), strict=True):
        _add(digest, item)
    return digests[0].digest() == digests[1].digest()


def _add(digest: Any, value: Any) -> None:
    """Hash an item's content in a machine-independent way."""
    if isinstance(value, torch.Tensor):
        value = (value.float() if value.dtype == torch.bfloat16 else value).detach().cpu().numpy()
    if isinstance(value, np.ndarray) and value.dtype.hasobject:
        value = value.tolist()  # object arrays (ragged rows, pandas strings) contain pointers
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
