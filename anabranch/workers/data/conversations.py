"""Loads chat data for supervised fine-tuning, with the loss on assistant turns only.

Files are JSON lines, JSON or Parquet with a `messages` column, or with question, answer and optional context columns.
Messages are rendered with the tokenizer's chat template, or concatenated if it has none.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from functools import cache
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from jinja2 import TemplateError
from numpy.typing import NDArray

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.workers.data.records import columns_of_each, rows
from anabranch.workers.data.text_files import is_heldout, record_files
from anabranch.workers.member.log_lines import Waiting

log = logging.getLogger("anabranch.worker")

MESSAGES = "messages"
PAIRS = (("prompt", "completion"), ("instruction", "output"), ("question", "answer"))
ABOUT = {"instruction": "input", "question": "context"}  # the optional context column of each question column
DAY = date(2024, 7, 26)  # fixed date for chat templates, so that the dataset does not change daily
_TODAY = re.compile(r"""\bstrftime_now\(\s*(['"])(.*?)\1\s*\)""")
IGNORED = -100  # the `ignore_index` of torch's cross entropy

Message = Mapping[str, str]
Tokens = NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class AnswerBatch:
    """A `Batch` of conversations, padded to the longest."""

    inputs: torch.Tensor  # int64 [B, T]
    targets: torch.Tensor  # int64 [B, T]; `IGNORED` outside answers
    tokens: int  # targets that are not ignored

    def to(self, device: torch.device) -> Self:
        return type(self)(self.inputs.to(device), self.targets.to(device), self.tokens)


class Conversations:
    """A `Shards` dataset with one (inputs, targets) item per conversation."""

    def __init__(self, items: Sequence[tuple[Tokens, Tokens]]) -> None:
        self._items = items
        digest = hashlib.sha256()
        for inputs, targets in items:
            digest.update(inputs.tobytes() + targets.tobytes())
        self.fingerprint = digest.hexdigest()
        self.largest = max((int(inputs.max()) for inputs, _ in items if inputs.size), default=0)  # token id

    def __len__(self) -> int:
        return len(self._items)

    def longest(self, count: int) -> Indices:
        """Return the items of the batch that needs the most memory, for `--batch auto`."""
        return np.argsort([inputs.size for inputs, _ in self._items])[-count:]

    def batch(self, indices: Indices, epoch: int) -> AnswerBatch:
        chosen = [self._items[int(index)] for index in indices]
        longest = max(inputs.size for inputs, _ in chosen)
        inputs = np.zeros((len(chosen), longest), np.int64)  # causal attention never sees the padding
        targets = np.full((len(chosen), longest), IGNORED, np.int64)
        for row, (given, wanted) in enumerate(chosen):
            inputs[row, : given.size], targets[row, : wanted.size] = given, wanted
        learned = sum(int((wanted != IGNORED).sum()) for _, wanted in chosen)
        return AnswerBatch(torch.from_numpy(inputs), torch.from_numpy(targets), learned)


def load_conversations(
    place: Path, tokenizer: Any, context: int, max_bytes: int
) -> tuple[Conversations, Conversations]:
    """Return the training and held-out conversations, truncated to `context` tokens."""
    parts: dict[bool, list[tuple[Tokens, Tokens]]] = {False: [], True: []}
    waiting, count, without = Waiting(), 0, 0
    for count, messages in enumerate(_conversations(place, max_bytes), 1):
        waiting.on("tokenizing conversations", f"{count:,} so far")
        inputs, targets = _tokens(messages, tokenizer, context)
        if (targets == IGNORED).all():
            without += 1
            continue
        parts[is_heldout(json.dumps(messages, sort_keys=True))].append((inputs, targets))
    if without:
        log.warning("%d of %d conversations have no answer in their first %d tokens", without, count, context)
    train, heldout = parts[False], parts[True]
    if not heldout:
        train, heldout = train[:-1], train[-1:]
    if not train:
        late = f"{without} of {count} conversations have no answer in their first {context} tokens"
        few = f"{count} conversations; at least 2 are needed"
        raise UsageError(f"{place}: {f'{late}: choose a longer task.options.context' if without else few}")
    return Conversations(train), Conversations(heldout)


def _conversations(place: Path, max_bytes: int) -> Iterator[list[Message]]:
    for path, columns in _files(place):
        for record, read in rows(path, columns):
            yield _messages(record, columns, path)
            if read >= max_bytes:
                log.warning("%s: skipping data after %.0f MB (task.options.max_mb)", path, max_bytes / 1e6)
                return
        max_bytes -= path.stat().st_size


def _files(place: Path) -> list[tuple[Path, list[str]]]:
    """List conversation files with their columns, skipping others such as `dataset_infos.json`."""
    there = columns_of_each(record_files(place))
    found = {path: _columns(names) for path, names in there.items()}
    if others := [path for path, columns in found.items() if not columns]:
        known = ", ".join([MESSAGES, *(" and ".join(pair) for pair in PAIRS)])
        has = ", ".join(there[others[0]]) or "none"
        message = f"{others[0]} has the columns {has}; conversations need one of: {known}"
        if len(others) == len(there):
            raise UsageError(message)
        log.warning("skipped %d of %d files; for example, %s", len(others), len(there), message)
    return [(path, columns) for path, columns in found.items() if columns]


def _columns(there: list[str]) -> list[str]:
    """Select the conversation columns, if any."""
    for columns in ([MESSAGES], *map(list, PAIRS)):
        if set(columns) <= set(there):
            about = ABOUT.get(columns[0])
            return [*columns, about] if about in there else columns
    return []


def _messages(record: Mapping[str, Any], columns: list[str], path: Path) -> list[Message]:
    if columns == [MESSAGES]:
        given = record.get(MESSAGES)
    else:
        question, answer = (record.get(column) for column in columns[:2])
        about = record.get(ABOUT[columns[0]]) if columns[0] in ABOUT else None  # most records of a file may lack it
        if isinstance(question, str) and isinstance(about, str) and about:
            question = f"{question}\n{about}"
        given = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    fits = isinstance(given, list) and all(
        isinstance(message, dict) and isinstance(message.get("role"), str) and isinstance(message.get("content"), str)
        for message in given
    )
    if not given or not fits:
        raise UsageError(
            f"{path}: {json.dumps(record, default=str):.120} is not a conversation: {MESSAGES} must be a list of "
            '{"role": "user", "content": "…"}, and questions and answers must be text'
        )
    return [{"role": message["role"], "content": message["content"]} for message in given]


def _tokens(messages: list[Message], tokenizer: Any, context: int) -> tuple[Tokens, Tokens]:
    """Inputs and targets, at most `context` of each."""
    text, answers = _text(messages, tokenizer)
    encoded = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    ids = np.asarray(encoded["input_ids"][: context + 1], np.int64)
    starts = [start for start, _ in encoded["offset_mapping"][: context + 1]]
    learned = np.asarray([any(begin <= start < end for begin, end in answers) for start in starts], bool)
    return ids[:-1], np.where(learned[1:], ids[1:], IGNORED)


def _text(messages: list[Message], tokenizer: Any) -> tuple[str, list[tuple[int, int]]]:
    """Render a conversation. Also returns the span of each answer, including its terminator."""
    if getattr(tokenizer, "chat_template", None) is None:
        end = tokenizer.eos_token or ""
        parts = [message["content"] + (end if message["role"] == "assistant" else "") for message in messages]
        ends = np.cumsum([len(part) for part in parts]).tolist()
        places = zip([0, *ends[:-1]], ends, messages, strict=True)
        return "".join(parts), [(begin, end) for begin, end, message in places if message["role"] == "assistant"]

    dated = "strftime_now" in str(tokenizer.chat_template)
    own = {"chat_template": _on_one_day(tokenizer.get_chat_template())} if dated else {}

    def written(until: int, *, asks: bool = False) -> str:
        try:
            text: str = tokenizer.apply_chat_template(
                messages[:until], tokenize=False, add_generation_prompt=asks, **own
            )
        except TemplateError as error:  # templates raise this for unsupported input
            roles = ", ".join(message["role"] for message in messages[:until])
            raise UsageError(
                f"this model's chat template rejects a conversation of {roles:.120}: {error}; remove such "
                f"conversations from the data. This one begins with {messages[0]['content']!r:.60}"
            ) from None
        return text

    whole, answers = written(len(messages)), []
    for number, message in enumerate(messages):
        if message["role"] == "assistant" and number:  # an opening greeting is not an answer
            before, after = written(number, asks=True), written(number + 1)
            if not whole.startswith(after) or not after.startswith(before):
                raise UsageError("this model's chat template rewrites earlier turns: use single-turn conversations")
            answers.append((len(before), len(after)))
    return whole, answers


@cache
def _on_one_day(template: str) -> str:
    """A chat template that writes the same date whenever it is used."""
    return _TODAY.sub(lambda found: repr(DAY.strftime(found[2])), template)
