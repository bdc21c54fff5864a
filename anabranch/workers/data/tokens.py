"""Tokenizes text with a Hugging Face tokenizer and caches it as flat, memory-mapped arrays that processes share.

The cache is `$XDG_CACHE_HOME/anabranch/tokens` (default `~/.cache`), keyed by tokenizer and text. Deleting it is
safe.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import logging
import os
import secrets
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from anabranch._util.values import folder
from anabranch.errors import UsageError
from anabranch.workers.data.corpus import none_empty
from anabranch.workers.data.decoding import TextFile
from anabranch.workers.data.records import TextColumn
from anabranch.workers.data.text_files import Beyond, sides, text_files
from anabranch.workers.member.log_lines import Waiting

log = logging.getLogger("anabranch.worker")

Tokens = NDArray[Any]  # uint16 or uint32
_RECORDS = 1000  # records per tokenizer call

_Texts = Iterator[tuple[list[str], int, int]]  # texts, their size in bytes, and the file offset reached


@dataclass(frozen=True, eq=False)
class TokenCorpus:
    """Training and held-out tokens, [n] each; no file is in both."""

    train: Tokens
    heldout: Tokens
    fingerprint: str  # hexadecimal hash of the training tokens

    def unsplit(self) -> TokenCorpus:
        """Return all tokens as training tokens, for runs with separate evaluation data."""
        tokens = np.concatenate([self.train, self.heldout])
        return TokenCorpus(tokens, tokens[:0], hashlib.sha256(tokens.view(np.uint8).data).hexdigest())


def load_tokens(
    directory: Path | None, tokenizer: Any, max_bytes: int, encoding: str = "", column: str = ""
) -> TokenCorpus:
    """Tokenize up to `max_bytes` of `text_files`, or load the cached result. The end token, if any, follows each file
    or record. Raises `UsageError` if there is no text or a file cannot be decoded."""
    files = text_files(directory, column, encoding)
    place = cache_folder() / _key(files, tokenizer, max_bytes, encoding, column, directory)
    found = _kept(place)
    if found is None:
        log.info("tokenizing %d files; cached in %s", len(files), place)
        _make(
            place,
            directory,
            files,
            max_bytes,
            partial(_tokens, tokenizer=tokenizer, encoding=encoding, column=column),
        )
        found = _kept(place)
        if found is None:
            raise UsageError(f"{place}: cannot read the token cache after writing it: set XDG_CACHE_HOME to a folder")
    corpus, beyond = found
    if beyond:
        log.warning("%s", beyond)
    return corpus


def _kept(place: Path) -> tuple[TokenCorpus, str] | None:
    """Return the cached corpus and its truncation warning, or None if the entry is missing or incomplete."""
    try:
        meta = json.loads((place / "meta.json").read_text(encoding="utf-8"))
        train, heldout = (np.load(place / f"{name}.npy", mmap_mode="r") for name in ("train", "heldout"))
    except OSError, ValueError, EOFError:
        return None
    return TokenCorpus(train, heldout, meta["fingerprint"]), meta["beyond"]


def cache_folder() -> Path:
    try:
        base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    except RuntimeError:  # a user without a home, as containers may have
        raise UsageError("no home directory for the token cache: set XDG_CACHE_HOME to a folder") from None
    return folder(base) / "anabranch" / "tokens"


def vocabulary_of(tokenizer: Any) -> str:
    """Return a text that identifies the tokenizer, for the key of a cache."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is not None:
        return str(backend.to_str())
    return json.dumps(sorted(tokenizer.get_vocab().items()))


def _key(
    files: list[Path], tokenizer: Any, max_bytes: int, encoding: str, column: str, directory: Path | None
) -> str:
    """Hash the tokenizer, file sizes and times, and the held-out split, which depends on the root folder. Hashing the
    contents would cost as much time as the cache saves."""
    digest = hashlib.sha256(f"5 {max_bytes} {tokenizer.eos_token_id} {len(tokenizer)} {encoding} {column}".encode())
    digest.update(vocabulary_of(tokenizer).encode())
    for part, _ in sides(files, directory, max_bytes):
        for path in part:
            about = path.stat()
            text = f"{path.resolve()}:{about.st_size}:{about.st_mtime_ns}\n"
            digest.update(text.encode("utf-8", "surrogateescape"))
        digest.update(b"\n")
    return digest.hexdigest()[:32]


def _make(
    place: Path,
    directory: Path | None,
    files: list[Path],
    max_bytes: int,
    tokens: Callable[[list[Path], int, Beyond], Tokens],
) -> None:
    """Tokenize the files, and store the result atomically as the cache entry `place`."""
    beyond = Beyond()
    parts = [tokens(part, limit, beyond) for part, limit in sides(files, directory, max_bytes)]
    train, heldout = none_empty(parts, "tokens", directory)
    fingerprint = hashlib.sha256(np.ascontiguousarray(train).view(np.uint8).data).hexdigest()
    temporary = place.with_name(f"{place.name}.{secrets.token_hex(4)}")
    try:
        temporary.mkdir(parents=True)
        np.save(temporary / "train.npy", train)
        np.save(temporary / "heldout.npy", heldout)
        meta = {"fingerprint": fingerprint, "beyond": beyond.line(directory, max_bytes)}
        (temporary / "meta.json").write_text(json.dumps(meta), encoding="utf-8")
        try:
            temporary.rename(place)
        except OSError:  # another process was faster, or the existing entry is damaged
            if _kept(place) is None:
                shutil.rmtree(place)
                temporary.rename(place)
    except OSError as error:
        raise UsageError(
            f"cannot write the token cache {place.parent}: {error.strerror or error}; set XDG_CACHE_HOME to a "
            "writable folder"
        ) from None
    finally:
        shutil.rmtree(temporary, ignore_errors=True)  # left over if the disk was full


def _tokens(
    files: list[Path], limit_bytes: int, beyond: Beyond, *, tokenizer: Any, encoding: str, column: str
) -> Tokens:
    """Tokenize files until `limit_bytes` are read, and note the rest in `beyond`."""
    dtype: Any = np.uint16 if len(tokenizer) <= 1 << 16 else np.uint32
    if tokenizer.eos_token_id is None:
        end = []
    else:
        end = [tokenizer.eos_token_id]
    parts: list[Tokens] = []
    waiting = Waiting()
    read = 0
    for path in files:
        if limit_bytes <= 0:
            beyond.add(path)
            continue
        if column:
            texts = _records(path, column, encoding)
        else:
            texts = _texts(path, limit_bytes, encoding)
        for batch, size, of_file in texts:
            limit_bytes -= size
            waiting.on("tokenizing text", f"{read / 1e6:,.0f} MB so far, now {path.name}")
            read += size
            for ids in tokenizer(batch, add_special_tokens=False, verbose=False)["input_ids"]:
                parts.append(np.asarray([*ids, *end] if column else ids, dtype=dtype))
            if limit_bytes <= 0:
                if of_file < path.stat().st_size:
                    beyond.add(path, of_file)
                break
        if not column:
            parts.append(np.asarray(end, dtype=dtype))
    if parts:
        return np.concatenate(parts)
    return np.empty(0, dtype)


def _records(path: Path, column: str, encoding: str) -> _Texts:
    found = TextColumn(path, column, encoding)
    records = iter(found)
    while batch := list(itertools.islice(records, _RECORDS)):
        yield batch, sum(len(text.encode(errors="replace")) for text in batch), found.read


def _texts(path: Path, limit_bytes: int, encoding: str) -> _Texts:
    file = TextFile(path, encoding)
    before = 0
    for piece in file.pieces(limit_bytes):
        yield [piece], file.read - before, file.read
        before = file.read
