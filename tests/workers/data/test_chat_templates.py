"""Tokens and labels equal those that TRL's trainer prepares, for the templates that it ships."""

import json
from pathlib import Path
from types import SimpleNamespace

import datasets
import numpy as np
import pytest
import trl
from trl.chat_template_utils import get_training_chat_template

from anabranch.workers.data.chat_templates import DAY
from anabranch.workers.data.chat_tokens import ChatSource, tokenize
from tests.support.training.tokenizer import tokenizer

pytestmark = pytest.mark.filterwarnings("ignore:The opentelemetry:DeprecationWarning")  # TRL imports wandb

PUBLISHED = Path(trl.__file__).parent / "chat_templates"
QUICK = ("qwen3", "deepseek_r1_distill", "llama3_2", "nemotron_3_nano")
TALK = [{"role": role, "content": f"Turn {n}."} for n, role in enumerate(["user", "assistant"] * 2)]
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}


def ours(row, reads, folder):
    (path := folder / f"{len(list(folder.iterdir()))}.jsonl").write_text(json.dumps(row))
    found = tokenize(ChatSource(path, 10**6), reads)
    return found.ids.tolist(), np.where(found.trained, found.ids, -100).tolist()


def theirs(row, reads, template):
    trainer = SimpleNamespace(_tokenizer=reads, chat_template=template, completion_only_loss="prompt" in row)
    args = SimpleNamespace(
        dataset_text_field="text", assistant_only_loss=bool(template), max_length=None, shuffle_dataset=False
    )
    data = datasets.IterableDataset.from_generator(lambda: iter([json.loads(json.dumps(row))]))
    [found] = trl.SFTTrainer._prepare_dataset(trainer, data, reads, args, False, None, "train")
    return found["input_ids"], found["labels"]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(path.stem, marks=() if path.stem in QUICK else pytest.mark.release)
        for path in sorted(PUBLISHED.glob("*.jinja"))
        if not path.stem.endswith("_training")
    ],
)
def test_published_templates(name, tmp_path, monkeypatch):
    monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", SimpleNamespace(now=lambda: DAY))
    reads = tokenizer((PUBLISHED / f"{name}.jinja").read_text())
    reads.bos_token = "</s>"
    learned = reads.decode([label for label in ours({"messages": TALK}, reads, tmp_path)[1] if label >= 0])
    assert [message["content"] in learned for message in TALK] == [False, True, False, True]
    if name in ("gemma4_v2", "gemma4_v6"):  # TRL cannot mask these
        return
    template = get_training_chat_template(reads, require_prefix_preservation=False) or reads.chat_template
    talk = TALK
    if name.startswith(("idefics", "llava", "smolvlm")):
        talk = [{**message, "content": [{"type": "text", "text": message["content"]}]} for message in TALK]
    rows = [
        {"messages": talk},
        {"prompt": talk[:1], "completion": talk[1:2]},
        {"prompt": talk[:3], "completion": talk[3:]},
    ]
    if name in ("qwen3", "llama3_2"):
        used = [{"role": "assistant", "content": "", "tool_calls": [CALL]}, {"role": "tool", "content": "2"}]
        rows += [{"messages": [talk[0], *used, talk[1]], "tools": [CALL]}]
        rows += [{"messages": talk, "chat_template_kwargs": {"enable_thinking": False}}]
    for row in rows:
        assert ours(row, reads, tmp_path) == theirs(row, reads, template), row


@pytest.mark.parametrize(
    "row", [{"text": "a b"}, {"prompt": "a ", "completion": "b"}, {"prompt": "a", "completion": "b</s>"}]
)
def test_plain_rows_get_a_bos_and_keep_a_token_that_spans_the_boundary(row, tmp_path):
    reads = tokenizer(None)
    reads.add_special_tokens({"bos_token": "<s>"})
    reads.add_tokens([" b"])
    reads.add_bos_token = True
    (ids, labels), expected = ours(row, reads, tmp_path), theirs(row, reads, None)
    assert ids[0] == reads.bos_token_id
    assert (ids, labels[1:]) == (expected[0], expected[1][1:])  # the first token is never a target
