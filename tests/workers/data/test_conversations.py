"""Conversations: only answers are learned, whatever the file and the template look like."""

from __future__ import annotations

import json
import logging
from datetime import date
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow import parquet as pq

from anabranch.errors import UsageError
from anabranch.workers.data.chat_tokens import ChatSource
from anabranch.workers.data.conversations import IGNORED, load_conversations
from tests.support.training.tokenizer import TEMPLATE, tokenizer


def load(place, reads, context, max_bytes):
    return load_conversations(ChatSource(place, max_bytes), reads, context)


def write(path: Path, *records: dict[str, Any]) -> Path:
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def learned(place: Path, reads: Any, context: int = 200) -> list[str]:
    """What is learned of each conversation, as text."""
    train, heldout = load(place, reads, context, 10**6)
    batches = [part.batch(np.array([index]), 0) for part in (train, heldout) for index in range(len(part))]
    assert all(batch.tokens == int((batch.targets != IGNORED).sum()) for batch in batches)
    return sorted(reads.decode(batch.targets[batch.targets != IGNORED]) for batch in batches)


@pytest.mark.parametrize(("question", "answer"), [("prompt", "completion"), ("instruction", "output")])
@pytest.mark.parametrize("template", [TEMPLATE, None])
def test_of_a_question_and_its_answer_the_answer_is_learned(
    tmp_path: Path, question: str, answer: str, template: str | None
) -> None:
    place = write(tmp_path / "a.jsonl", *({question: f"q{n}", answer: f"Ä{n}"} for n in range(3)))
    assert learned(place, tokenizer(template)) == ["Ä0</s>", "Ä1</s>", "Ä2</s>"]


@pytest.mark.parametrize("ending", ["jsonl", "parquet"])
@pytest.mark.parametrize(
    ("question", "about", "answer"), [("instruction", "input", "output"), ("question", "context", "answer")]
)
def test_what_a_question_is_about_is_asked_with_it(
    tmp_path: Path, question: str, about: str, answer: str, ending: str
) -> None:
    """As Alpaca's records have it, some with text and some without."""
    records = [{question: "Sum up:", about: given, answer: "a"} for given in ("It rains.", "", None)]
    if ending == "parquet":
        pq.write_table(pa.Table.from_pylist(records), tmp_path / "a.parquet")
    else:
        write(tmp_path / "a.jsonl", *records)
    reads = tokenizer()
    parts = load(tmp_path, reads, 200, 10**6)
    asked = [reads.decode(p.batch(np.array([n]), 0).inputs[0]) for p in parts for n in range(len(p))]
    assert sorted(asked) == sorted(
        f"<user>{text}</s><assistant>a" for text in ("Sum up:\nIt rains.", "Sum up:", "Sum up:")
    )


def test_what_lies_beside_conversations_is_left_out(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A data set from the hub comes with a description, and may have an empty part."""
    write(tmp_path / "a.jsonl", *[{"prompt": "q", "completion": "a"}] * 2)
    (tmp_path / "b.jsonl").touch()
    (tmp_path / "dataset_infos.json").write_text('{"default": {"description": ""}}')
    assert learned(tmp_path, tokenizer()) == ["a</s>"] * 2
    assert f"skipped 2 of 3 files; for example, {tmp_path}/b.jsonl has the columns none; " in caplog.text


def test_a_greeting_is_no_answer(tmp_path: Path) -> None:
    said = [("assistant", "hello"), ("user", "hi"), ("assistant", "what is it?")]
    talk = {"messages": [{"role": role, "content": text} for role, text in said]}
    assert learned(write(tmp_path / "a.jsonl", talk, talk), tokenizer()) == ["what is it?</s>"] * 2


def test_a_conversation_is_the_same_on_every_day(tmp_path: Path) -> None:
    """Templates as Llama's begin with today's date: whoever joined after midnight had another dataset."""
    reads = tokenizer("{{ strftime_now('%d %b %Y') }}" + TEMPLATE)
    train, _ = load(write(tmp_path / "a.jsonl", *[{"prompt": "q", "completion": "a"}] * 2), reads, 40, 10**6)
    assert reads.decode(train.batch(np.array([0]), 0).inputs[0]).startswith("26 Jul 2024<user>q")


def test_what_a_template_refuses_is_said(tmp_path: Path) -> None:
    """As Gemma's refuses a system message."""
    refuses = "{% if messages[0].role == 'system' %}{{ raise_exception('System role not supported') }}{% endif %}"
    said = [("system", "be kind"), ("user", "hi"), ("assistant", "hello")]
    talk = {"messages": [{"role": role, "content": text} for role, text in said]}
    with pytest.raises(UsageError, match="rejects a conversation of system, user, assistant: System role not supp"):
        load(write(tmp_path / "a.jsonl", talk), tokenizer(refuses + TEMPLATE), 200, 10**6)


def test_of_a_conversation_every_answer_is_learned(tmp_path: Path) -> None:
    said = [("system", "be kind"), ("user", "hi"), ("assistant", "hello"), ("user", "bye"), ("assistant", "see you")]
    talk = {"messages": [{"role": role, "content": text} for role, text in said], "source": 1}
    (tmp_path / "below").mkdir()
    write(tmp_path / "below" / "a.jsonl", talk, talk)
    assert learned(tmp_path, tokenizer()) == ["hello</s>see you</s>"] * 2


def test_conversations_of_any_length_fit_one_batch(tmp_path: Path) -> None:
    place = write(tmp_path / "a.jsonl", *({"prompt": "q" * n, "completion": "a" * n} for n in range(1, 40)))
    train, heldout = load(place, tokenizer(), 200, 10**6)
    again = load(place, tokenizer(), 200, 10**6)
    assert [part.fingerprint for part in again] == [train.fingerprint, heldout.fingerprint]
    assert len(train) + len(heldout) == 39
    batch = train.batch(np.arange(len(train)), 0)
    assert batch.inputs.shape == batch.targets.shape == (len(train), max(len(row) for row in batch.inputs))
    assert batch.tokens == sum(train.batch(np.array([index]), 0).tokens for index in range(len(train)))
    assert batch.tokens == int((batch.targets != IGNORED).sum()), "nothing is learned where a shorter one has ended"


def test_no_more_is_read_than_was_allowed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for name in ("a", "b", "c"):
        write(tmp_path / f"{name}.jsonl", *({"prompt": "q", "completion": f"{name}{n}"} for n in range(10)))
    size = (tmp_path / "a.jsonl").stat().st_size
    train, heldout = load(tmp_path, tokenizer(), 40, size + size // 2)
    assert len(train) + len(heldout) == 15
    assert f"{tmp_path}/b.jsonl: skipping data after 0 MB (task.options.max_mb)" in caplog.text


def test_of_a_list_in_one_file_as_much_is_read(tmp_path: Path) -> None:
    place = tmp_path / "a.json"
    place.write_text(json.dumps([{"prompt": "q", "completion": f"{n:02}"} for n in range(20)]))
    train, heldout = load(place, tokenizer(), 40, place.stat().st_size // 2)
    assert len(train) + len(heldout) == 10


def test_what_has_no_answer_within_the_context_is_left_out_and_said(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    long = {"prompt": "q" * 90, "completion": "never seen"}
    place = write(tmp_path / "a.jsonl", long, *({"prompt": "q", "completion": "a"} for _ in range(2)))
    with caplog.at_level(logging.WARNING):
        assert learned(place, tokenizer(), 40) == ["a</s>", "a</s>"]
    assert "1 of 3 conversations have no answer in their first 40 tokens" in caplog.text


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (
            {"title": "a", "score": 1},
            "has the columns title, score; conversations need one of: messages, ",
        ),
        ({"messages": "hello"}, "line 1: messages = 'hello' must be a list of "),
        ({"prompt": "a", "completion": {"b": 3}}, "completion is not text"),
        (
            {"prompt": "q" * 90, "completion": "b"},
            r"no answer in their first 40 tokens: choose a longer task\.options",
        ),
        ({"prompt": "a", "completion": "b"}, "1 conversations; at least 2 are needed"),
    ],
)
def test_what_is_no_conversation_is_named(tmp_path: Path, record: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        load(write(tmp_path / "a.jsonl", record), tokenizer(), 40, 10**6)


def test_without_a_template_only_answers_have_an_end(tmp_path):
    """By which a model learns to stop."""
    said = [("user", "So?"), ("assistant", "Yes."), ("user", "Why?"), ("assistant", "Well.")]
    talk = {"messages": [{"role": role, "content": text} for role, text in said]}
    train, _ = load(write(tmp_path / "a.jsonl", talk, talk), reads := tokenizer(None), 200, 10**6)
    batch = train.batch(np.array([0]), 0)
    assert reads.decode(batch.inputs[0]) + reads.decode(batch.targets[0, -1:]) == "So?Yes.</s>Why?Well.</s>"


def test_a_table_may_hold_what_is_no_json(tmp_path):
    records = [{"prompt": date(2024, 7, 26), "completion": "a"}] * 2
    pq.write_table(pa.Table.from_pylist(records), tmp_path / "a.parquet")
    with pytest.raises(UsageError, match="row 1: prompt is not text"):
        load(tmp_path, tokenizer(), 40, 10**6)


def test_a_template_that_changes_earlier_answers_gives_each_its_own_sequence(tmp_path: Path) -> None:
    """As those do that leave out what a model thought."""
    forgets = "{% for m in messages %}{% if loop.last or m.role == 'user' %}{{ m.content }}{% endif %}{% endfor %}"
    talk = {"messages": [{"role": role, "content": role} for role in ("user", "assistant", "user", "assistant")]}
    place = write(tmp_path / "a.jsonl", talk, talk)
    assert learned(place, tokenizer(forgets)) == ["assistant"] * 4


def test_an_answer_is_predicted_token_by_token_from_all_before_it(tmp_path: Path) -> None:
    reads = tokenizer()
    found = []
    for answer in ("cd", "ce"):
        place = write(tmp_path / f"{answer}.jsonl", *[{"prompt": "ab", "completion": answer}] * 2)
        train, _ = load(place, reads, 200, 10**6)
        found.append(train.fingerprint)
        batch = train.batch(np.array([0]), 0)
        asked, said = (reads(text)["input_ids"] for text in ("<user>ab</s><assistant>", f"{answer}</s>"))
        assert batch.inputs.tolist() == [[*asked, *said[:-1]]]
        assert batch.targets.tolist() == [[*[IGNORED] * (len(asked) - 1), *said]]
        moved = batch.to(torch.device("meta"))
        assert (moved.inputs.device.type, moved.targets.device.type, moved.tokens) == ("meta", "meta", len(said))
    assert len(set(found)) == 2, "other answers are another dataset"
