"""Tokenizes conversation files in batches, and caches the untruncated result together with its warnings."""

from __future__ import annotations

import hashlib
import itertools
import json
import logging
import re
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.progress import Progress

from anabranch._util.files import replacing
from anabranch._version import VERSION
from anabranch.errors import UsageError
from anabranch.workers.data.chat_formats import EXPECTED, example_of, layout_of, parse_mapping, renamed
from anabranch.workers.data.chat_templates import Rendered, Renderer
from anabranch.workers.data.records import BadRow, BadRows, columns_of_each, folded, rows, without_copies
from anabranch.workers.data.tables import Row
from anabranch.workers.data.text_files import is_heldout, record_files
from anabranch.workers.data.tokens import cache_folder, vocabulary_of
from anabranch.workers.member.log_lines import Waiting

log = logging.getLogger("anabranch.worker")

_BATCH = 500  # sequences per tokenizer call
_TEST_FILE = re.compile(r"(?<![a-z])(test|valid|validation|eval|dev)(?![a-z])")


@dataclass(frozen=True)
class ChatSource:
    """A file or folder of conversations, and the task options that say how to read it."""

    place: Path
    max_bytes: int
    columns: str = ""
    encoding: str = ""

    def conversation_columns(self, names: list[str]) -> tuple[str, ...]:
        """Return the standard columns that would hold the conversations in a file with these, or () if none do."""
        mapping = parse_mapping(self.columns)
        if not mapping.keys() <= set(map(folded, names)):
            return ()
        return layout_of(renamed(dict.fromkeys(names), mapping), mapping)


class Tokenized(NamedTuple):
    """The tokens of a file's conversations, with marks for those that are trained."""

    ids: NDArray[np.int32]  # [tokens], all sequences end to end
    trained: NDArray[np.bool_]  # [tokens]
    lengths: NDArray[np.int64]  # [sequences]
    heldout: NDArray[np.bool_]  # [sequences]
    warnings: NDArray[np.str_]


def tokenize(source: ChatSource, tokenizer: Any) -> Tokenized:
    """Return the source's tokens, and log what was skipped even if they come from the cache."""
    files = _files(source)
    renderer = Renderer(tokenizer)
    name = f"{_key(source, files, renderer, tokenizer)}.npz"
    found = None
    with (
        suppress(OSError, ValueError, EOFError, BadZipFile, UsageError),  # a missing or damaged entry is rebuilt
        (cache_folder() / name).open("rb") as cached,
    ):
        found = Tokenized(**np.load(cached))
    if found is None:
        found = _tokenize(source, files, renderer, tokenizer)
        try:
            cache_folder().mkdir(parents=True, exist_ok=True)
            with replacing(cache_folder() / name) as file:
                np.savez(file, **found._asdict())
        except (OSError, UsageError) as error:
            log.warning("the tokens are not cached (%s); set XDG_CACHE_HOME to a writable folder", error)
    for warning in found.warnings:
        log.warning("%s", warning)
    return found


def _key(source: ChatSource, files: list[Path], renderer: Renderer, tokenizer: Any) -> str:
    settings = VERSION, source, files, renderer.templates, renderer.special, _leading(tokenizer)
    digest = hashlib.sha256(f"{settings!a}{vocabulary_of(tokenizer)}".encode())
    for path in files:
        about = path.stat()
        digest.update(f"{about.st_ino}:{about.st_size}:{about.st_mtime_ns}:{about.st_ctime_ns}\n".encode())
    return digest.hexdigest()[:32]


def _files(source: ChatSource) -> list[Path]:
    """List the conversation files, skipping others such as `dataset_infos.json`."""
    there = columns_of_each(record_files(source.place), source.encoding, source.conversation_columns)
    layouts = {path: source.conversation_columns(names) for path, names in there.items()}
    found = [path for path, layout in layouts.items() if layout not in ((), ("text",))]
    found = found or [path for path, layout in layouts.items() if layout]
    others = [path for path in there if path not in found]
    if others:
        mapped = f" (it is now {source.columns!r})" if source.columns else ""
        message = f"{others[0]} has the columns {', '.join(there[others[0]]) or 'none'}; {EXPECTED}{mapped}"
        if not found:
            raise UsageError(message)
        log.warning("skipped %d of %d files; for example, %s", len(others), len(there), message)
    tests = [path for path in found if _TEST_FILE.search(path.stem)]
    if 0 < len(tests) < len(found):
        log.warning("%s is read with the training data; set task.options.split = train to exclude it", tests[0])
    return without_copies(found)


def _tokenize(source: ChatSource, files: list[Path], renderer: Renderer, tokenizer: Any) -> Tokenized:
    warnings: list[str] = []
    ids = []
    trained = []
    heldout = []
    leading = _leading(tokenizer)
    sequences = _sequences(source, files, renderer, warnings)
    while batch := list(itertools.islice(sequences, _BATCH)):
        texts = [rendering.text for rendering, _ in batch]
        encoded = tokenizer(texts, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        for (rendering, held), tokens, offsets in zip(
            batch, encoded["input_ids"], encoded["offset_mapping"], strict=True
        ):
            if rendering.plain and leading and tokens[:1] != leading:
                tokens = leading + tokens
                offsets = [(0, 0), *offsets]
            starts, ends = np.fromiter(itertools.chain.from_iterable(offsets), np.int64).reshape(-1, 2).T
            ids.append(np.asarray(tokens, np.int32))
            # Any overlap counts, because an answer's first token can include the prompt's last space.
            trained.append(np.any([(ends > begin) & (starts < end) for begin, end in rendering.answers], axis=0))
            heldout.append(held)
    if not ids:
        raise UsageError("; ".join([f"{source.place} has no conversations to train on", *warnings]))
    lengths = np.array([part.size for part in ids])
    return Tokenized(
        np.concatenate(ids), np.concatenate(trained), lengths, np.array(heldout), np.array(warnings, str)
    )


def _leading(tokenizer: Any) -> list[int]:
    """Return the BOS token if the tokenizer puts one before each prompt."""
    return [token for token in tokenizer("a")["input_ids"][:1] if token == tokenizer.bos_token_id]


def _sequences(
    source: ChatSource, files: list[Path], renderer: Renderer, warnings: list[str]
) -> Iterator[tuple[Rendered, bool]]:
    """Yield each sequence and whether it is held out, and append to `warnings`."""
    mapping = parse_mapping(source.columns)
    bad = BadRows()
    notes = Counter[str]()
    first = dict[str, str]()
    for row in bad.parsed(_rows(source, files, warnings)):
        try:
            example = example_of(row.record, mapping)
            rendered = renderer.render(example) if example.messages else []
        except BadRow as error:
            bad.add(row, str(error))
            continue
        # Only roles and contents decide, so that the split is the same as in earlier releases.
        turns = [{"content": message["content"], "role": message["role"]} for message in example.messages]
        for rendering in rendered:
            text = rendering.text.encode(errors="replace").decode()
            if text != rendering.text:
                example.notes.append("half of a character (a lone surrogate) is replaced with '?'")
            yield rendering._replace(text=text), is_heldout(json.dumps(turns))
        for note in dict.fromkeys(example.notes):
            notes[note] += 1
            first.setdefault(note, row.where)
    warnings += bad.check()
    warnings += [f"in {n:,} of {bad.total:,} rows, {note} (first in {first[note]})" for note, n in notes.items()]


def _rows(source: ChatSource, files: list[Path], warnings: list[str]) -> Iterator[Row]:
    """Yield rows up to the size limit, with a progress bar on a terminal and periodic log lines elsewhere."""
    total = min(source.max_bytes, sum(path.stat().st_size for path in files))
    done = 0
    waiting = Waiting()
    shown = sys.stderr.isatty()
    with Progress(console=Console(stderr=True, quiet=not shown), transient=True, disable=not shown) as progress:
        bar = progress.add_task("tokenizing conversations", total=total)
        for path in files:
            for row in rows(path, source.encoding, source.conversation_columns):
                yield row
                if shown:
                    progress.update(bar, completed=done + row.read)
                else:
                    waiting.on("tokenizing conversations", f"{(done + row.read) / total:.0%}")
                if done + row.read >= source.max_bytes:
                    warnings.append(
                        f"{path}: skipping data after {source.max_bytes / 1e6:.0f} MB (task.options.max_mb)"
                    )
                    return
            done += path.stat().st_size
