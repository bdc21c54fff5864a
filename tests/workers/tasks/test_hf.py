"""The task `hf`: options, tokens, learning, LoRA, and what a run of it leaves behind."""

from __future__ import annotations

import asyncio
import json
import math
import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file

from anabranch.errors import CheckpointError, LayoutMismatch, SpecError, UsageError
from anabranch.frontends.task_runner import fit
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.run import run_evaluator, run_worker
from anabranch.frontends.task_runner.shutdown import Ending
from anabranch.model import unflatten
from anabranch.queue.protocol.records import RunRecord
from anabranch.spec import parse_spec
from anabranch.workers.data.conversations import Conversations
from anabranch.workers.evaluator import heldout_loss
from anabranch.workers.export.model_folder import ExportOptions, export_checkpoint
from anabranch.workers.export.sample import load_checkpoint_model, sample_checkpoint
from anabranch.workers.model.description import described
from anabranch.workers.model.tensors import layout_of, trainable
from anabranch.workers.muon import Muon
from anabranch.workers.session import Session
from anabranch.workers.tasks import hf
from anabranch.workers.tasks.base import SharedTask
from anabranch.workers.tasks.hf import HFTask, checksum_of
from tests.support.checkpoints import entries, save_model
from tests.support.harness import bench, make_spec, process
from tests.support.training.tokenizer import tokenizer as spelling
from tests.support.wait import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # by PEFT

EXAMPLES = Path(__file__).parents[3] / "examples"
LORA = {"lora": True, "lora_r": 4, "lora_alpha": 8}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A tiny random model with its tokenizer."""
    sys.path.insert(0, str(EXAMPLES))
    example: Any = import_module("hf_trainer")
    sys.path.remove(str(EXAMPLES))
    made = tmp_path_factory.mktemp("model")
    example.make_tiny_model(made, example.text_of(None))
    return made


@pytest.fixture(scope="module")
def text(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder of text: a small part of the package."""
    copied = tmp_path_factory.mktemp("text") / "text"
    shutil.copytree(EXAMPLES.parent / "anabranch" / "merge", copied, ignore=shutil.ignore_patterns("__pycache__"))
    return copied


@pytest.fixture(autouse=True)
def _own_cache(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.getbasetemp() / "cache"))


def task_of(folder: Path, text: Path, **options: Any) -> HFTask:
    standard = {"model": str(folder), "data": str(text), "context": 32, "learning_rate": 5e-3, "warmup_tokens": 0}
    return HFTask({**standard, **options})


# --- options --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"modle": "x"}, r"task\.options\.modle = 'x' is unknown: the task hf accepts batch, .*model"),
        ({"lora": 1}, r"task\.options\.lora = 1 is not of type bool"),
        ({"context": -1}, r"task\.options\.context = -1: it must be at least 1"),
        ({"lora_dropout": 1.0}, r"task\.options\.lora_dropout = 1\.0: it must be at least 0, below 1"),
        ({"dtype": "int8"}, r"task\.options\.dtype = 'int8': it must be one of auto, float32, bfloat16"),
        ({"load_in_4bit": True}, r"load_in_4bit = True: it must be false .* unless lora = true"),
        ({"gradient_checkpointing": "on"}, r"gradient_checkpointing = 'on': it must be true, false or auto"),
        ({"micro_batch_tokens": 0}, r"micro_batch_tokens = 0: it must be at least 1"),
        ({"lora_targets": " , "}, r"task\.options\.lora_targets = ' , ': it must be all-linear, or names of modules"),
        ({"optimizer": "sgd"}, r"task\.options\.optimizer = 'sgd': it must be one of adamw, muon"),
        ({"learning_rate": 2.0}, r"task\.options\.learning_rate = 2\.0: it must be above 0, at most 1"),
        ({}, r"task\.options\.model = '': it must be a folder with a config\.json on this machine, or owner/"),
        ({"model": "no/such/folder"}, r"'no/such/folder': it must be a folder with a config\.json"),
        ({"model": "a/b", "chat": True, "column": "c"}, r"task\.options\.column = 'c': it must be empty with chat"),
    ],
)
def test_an_impossible_option_is_named(options: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        HFTask(options)


def test_conversations_have_to_be_named(folder: Path) -> None:
    with pytest.raises(SpecError, match=r"task\.options\.data = '': it must be set with --data when chat = true"):
        HFTask({"model": str(folder), "chat": True}).heldout_batches()


@pytest.mark.parametrize("chat", [False, True])
def test_tokens_that_the_model_does_not_know_are_said_before_it_trains(
    folder: Path, tmp_path: Path, chat: bool
) -> None:
    """Not all that a tokenizer has are in every data."""
    model = tmp_path / "model"
    shutil.copytree(folder, model)
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(model)
    known = transformers.AutoModelForCausalLM.from_pretrained(model).get_input_embeddings().num_embeddings
    tokenizer.add_tokens([f"<|{number}|>" for number in range(known - len(tokenizer) + 1)])
    tokenizer.save_pretrained(model)
    data, beyond = tmp_path / "data.jsonl", tokenizer.decode(known)
    for word in ("plain", beyond):
        records = [{"question": f"{word} {number} " + "so " * 20, "answer": "so"} for number in range(8)]
        data.write_text("\n".join(map(json.dumps, records)))
        task = task_of(model, data, chat=chat, context=4 if not chat else 64, column="" if chat else "question")
        task.build_model()
        if word == beyond:
            with pytest.raises(
                SpecError, match=rf"produces token {known} .* size is {known}: use the matching tokenizer"
            ):
                task.heldout_batches()
        else:
            task.heldout_batches()


def test_a_window_longer_than_the_model_reads_is_refused(folder: Path, text: Path) -> None:
    with pytest.raises(SpecError, match=r"context = 257: it must be at most the model's max_position_\w+ = 256"):
        task_of(folder, text, context=257).build_model()


def test_unknown_adapter_targets_are_refused(folder: Path, text: Path) -> None:
    with pytest.raises(SpecError, match=r"lora_targets = 'nothing': .*nothing"):
        task_of(folder, text, lora=True, lora_targets="nothing").build_model()


def test_another_folder_than_the_runs_is_refused(folder: Path, text: Path, tmp_path: Path) -> None:
    """With LoRA no tensor would tell: the frozen weights are not in the run."""
    checksum = checksum_of(folder)
    copied = tmp_path / "copied"
    shutil.copytree(folder, copied)
    task_of(copied, text, checksum=checksum, **LORA).build_model()
    with (copied / "model.safetensors").open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"\x01")
    with pytest.raises(SpecError, match=rf"checksum = '{checksum}': it must be this folder's, [0-9a-f]{{16}}"):
        task_of(copied, text, checksum=checksum, **LORA).build_model()


def test_a_folder_without_a_tokenizer_is_refused(folder: Path, text: Path, tmp_path: Path) -> None:
    for name in ("config.json", "model.safetensors"):
        shutil.copyfile(folder / name, tmp_path / name)
    with pytest.raises(SpecError, match="has no tokenizer that can be loaded"):
        task_of(tmp_path, text).heldout_batches()


def test_a_folder_of_another_kind_of_model_is_refused(tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "nothing"}')
    with pytest.raises(SpecError, match=rf"task\.options\.model = '{tmp_path}' cannot be loaded: .*nothing"):
        HFTask({"model": str(tmp_path)}).build_model()


def test_a_model_of_the_hub_is_known_by_its_revision(folder, tmp_path, monkeypatch, caplog):
    """It has a folder of its own for each, whose files are links."""
    caplog.set_level("INFO", "anabranch.worker")
    revision, asked = "0123456789abcdef" * 2, []
    load = transformers.AutoModelForCausalLM.from_pretrained

    def fetch(place, revision, dtype):
        asked.append((place, dtype))
        return load(folder, dtype=dtype)

    monkeypatch.setattr(transformers.AutoModelForCausalLM, "from_pretrained", fetch)
    monkeypatch.setattr("transformers.utils.cached_file", lambda _, name, **__: str(tmp_path / revision / name))
    options = {"model": "owner/name", "dtype": "bfloat16"}
    task = HFTask({**options, "checksum": revision[:16]})
    assert not task.build_model().config.use_cache
    assert task.folder == tmp_path / revision
    assert caplog.messages[:1] == [
        f"model folder: checksum {revision[:16]} (set task.options.checksum to refuse any other)"
    ]
    with pytest.raises(SpecError, match=rf"checksum = 'other': it must be this folder's, {revision[:16]}"):
        HFTask({**options, "checksum": "other", **LORA}).build_model()
    assert asked == [("owner/name", torch.float32), ("owner/name", torch.bfloat16)], "what is trained is float32"


def test_a_missing_library_says_what_to_install(folder: Path, text: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "peft", None)
    with pytest.raises(UsageError, match=r"needs peft; .* checkout, run: pip install '\.\[hf\]'"):
        task_of(folder, text, **LORA).build_model()


def test_two_threads_that_load_at_once_leave_transformers_as_it_was(
    folder: Path, text: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its patches are not undone if they overlap, and no model of this process has tied weights from then on."""
    ties = transformers.PreTrainedModel.tie_weights
    monkeypatch.setattr(transformers.PreTrainedModel, "tie_weights", ties)  # put back, whatever happens here
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda _: task_of(folder, text).build_model(), range(8)))
    assert transformers.PreTrainedModel.tie_weights is ties


# --- data -----------------------------------------------------------------------------------------------------


def test_text_becomes_tokens_once_and_is_mapped(
    folder: Path, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = task_of(folder, text)
    dataset = task.dataset()
    assert isinstance(task, SharedTask)
    assert isinstance(task._tokens.train, np.memmap)
    assert task._tokens.train.dtype == np.uint16
    everything = task.tokenizer.decode(np.concatenate([task._tokens.train, task._tokens.heldout]).tolist())
    for path in text.rglob("*.py"):
        assert path.read_text() in everything
    batch = dataset.batch(np.array([0, 5]), 0)
    assert batch.inputs.shape == batch.targets.shape == (2, 32)
    assert torch.equal(batch.inputs[:, 1:], batch.targets[:, :-1])
    with monkeypatch.context() as patch:
        patch.setattr("anabranch.workers.data.tokens._tokens", None)
        assert task_of(folder, text).dataset().fingerprint == dataset.fingerprint, "from the cache"
    elsewhere = tmp_path / "elsewhere"
    shutil.copytree(text, elsewhere)
    assert task_of(folder, elsewhere).dataset().fingerprint == dataset.fingerprint, "alike on every machine"


def test_text_in_another_encoding_is_an_error_or_converted(folder: Path, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("naïve, à la café. " * 500, encoding="latin-1")
    with pytest.raises(UsageError, match=r"a\.txt is not utf-8: byte 0xef at 2"):
        task_of(folder, tmp_path, encoding="utf-8").dataset()
    tokens = task_of(folder, tmp_path, encoding="latin-1")._tokens.train
    (tmp_path / "a.txt").write_text("naïve, à la café. " * 500, encoding="utf-8")
    assert np.array_equal(task_of(folder, tmp_path)._tokens.train[:500], tokens[:500])
    with pytest.raises(SpecError, match=r"task\.options\.encoding = 'nonsense': it must be a text encoding"):
        task_of(folder, tmp_path, encoding="nonsense")


def test_text_that_is_read_in_another_encoding_becomes_other_tokens(folder: Path, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("naïve, à la café. " * 500, encoding="latin-1")
    first, second = (task_of(folder, tmp_path, encoding=name)._tokens.train for name in ("latin-1", "cp850"))
    assert not np.array_equal(first[:500], second[:500])


def test_every_record_of_a_column_is_a_text_with_an_end(folder: Path, tmp_path: Path) -> None:
    lines = '{"text": "one", "other": "two"}\n{"text": "two", "other": "two"}\n'
    (path := tmp_path / "a.jsonl").write_text(lines * 500)
    task, other = (task_of(folder, path, column=column) for column in ("text", "other"))
    end = task.tokenizer.eos_token_id
    one, two = (task.tokenizer(word)["input_ids"] for word in ("one", "two"))
    assert task._tokens.train[:20].tolist() == ([*one, end, *two, end] * 20)[:20]
    assert other._tokens.train[:20].tolist() == ([*two, end] * 20)[:20], "each column is kept by itself"


def test_characters_between_pieces_of_a_file_are_whole(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.txt").write_text("东京" * 2000, encoding="utf-8")
    whole = task_of(folder, tmp_path).tokenizer.decode(task_of(folder, tmp_path)._tokens.train)
    monkeypatch.setattr("anabranch.workers.data.decoding.PIECE_BYTES", 1000)  # no multiple of 3
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    task = task_of(folder, tmp_path)
    assert task.tokenizer.decode(task._tokens.train).count("东京") >= 0.99 * whole.count("东京") > 0


def test_a_cache_that_cannot_be_written_to_is_named_with_the_variable(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.txt").write_text("a few words " * 500)
    (tmp_path / "home").write_text("no folder")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    with pytest.raises(UsageError, match=r"home/anabranch/tokens: Not a directory; set XDG_CACHE_HOME"):
        _ = task_of(folder, tmp_path)._tokens
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)  # as in a container with a user that it does not know
    with pytest.raises(UsageError, match="no home directory for the token cache: set XDG_CACHE_HOME"):
        _ = task_of(folder, tmp_path)._tokens


def test_batches_repeat_for_a_worker_and_differ_between_workers(folder: Path, text: Path) -> None:
    task = task_of(folder, text)
    one, again, other = (next(task.batches(1, name)) for name in ("a", "a", "b"))
    assert torch.equal(one.inputs, again.inputs)
    assert not torch.equal(one.inputs, other.inputs)
    heldout = task.heldout_batches()
    assert sum(batch.inputs.shape[0] for batch in heldout) == 64
    assert all(torch.equal(a.inputs, b.inputs) for a, b in zip(heldout, task.heldout_batches(), strict=True))


def test_too_little_text_says_so(folder: Path, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("a few words")
    with pytest.raises(UsageError, match=r"are too short|add text or choose a smaller task\.options\.context"):
        task_of(folder, tmp_path).heldout_batches()


def test_a_small_file_that_alone_is_held_out_is_measured_on(folder: Path, tmp_path: Path) -> None:
    (tmp_path / "books.txt").write_text("a note of a few words, and no more than that: short, shorter, shortest")
    (tmp_path / "README.md").write_text("long " * 1000)
    [batch] = task_of(folder, tmp_path, context=100).heldout_batches()
    assert 16 <= batch.tokens < 100


@pytest.mark.parametrize("chat", [False, True])
def test_data_is_read_as_the_options_say(monkeypatch: pytest.MonkeyPatch, chat: bool) -> None:
    for name in ("load_tokens", "load_conversations"):
        monkeypatch.setattr(hf, name, lambda *given: given)
    options = {"data": "~/text", "max_mb": 2, "context": 9, "encoding": "latin-1", "column": "" if chat else "said"}
    task: Any = HFTask({"model": "a/b", "chat": chat, **options})
    task.tokenizer, task._limit = "reads", 64
    place = Path.home() / "text"
    assert (task._conversations if chat else task._tokens) == (
        (hf.ChatSource(place, 2_000_000, "", "latin-1"), "reads", 9, 64, True)
        if chat
        else (place, "reads", 2_000_000, "latin-1", "said")
    )


def test_of_many_conversations_some_are_held_out_evenly() -> None:
    task: Any = HFTask({"model": "a/b", "chat": True, "batch": 5})
    many, few = (Conversations([(np.full(2, n), np.full(2, n)) for n in range(count)]) for count in (127, 12))
    task._conversations = few, many
    assert task.dataset() is few
    held = task.heldout_batches()
    assert [len(batch.inputs) for batch in held] == [5] * 12 + [4]
    assert [int(row[0]) for batch in held for row in batch.inputs] == list(range(0, 127, 2))
    one, again, other = (next(task.batches(1, name)).inputs for name in ("a", "a", "b"))
    assert one.shape == (5, 2)
    assert torch.equal(one, again)
    assert not torch.equal(one, other)


# --- training -------------------------------------------------------------------------------------------------


def test_adapters_are_as_the_options_say(folder: Path, text: Path) -> None:
    options = {"lora_r": 3, "lora_alpha": 5, "lora_dropout": 0.25, "lora_targets": "q_proj, v_proj"}
    model: Any = task_of(folder, text, lora=True, **options).build_model()
    made = model.peft_config["default"]
    assert (made.r, made.lora_alpha, made.lora_dropout) == (3, 5, 0.25)
    assert {name.split(".")[-4] for name, _ in trainable(model)} == {"q_proj", "v_proj"}


class Next(torch.nn.Module):
    """Says that each token is followed by the next one. Writes down what it was given."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.given = []
        self.generation_config = SimpleNamespace(eos_token_id=7)

    def forward(self, input_ids):
        self.given.append((input_ids.tolist(), torch.is_autocast_enabled("cpu")))
        return SimpleNamespace(logits=torch.nn.functional.one_hot(input_ids + 1, 300) * 5.0 * self.weight)

    def generate(self, input_ids, **how):
        self.given.append((input_ids.tolist(), how))
        made = torch.randint(65, 91, (1, 5))
        return torch.cat([input_ids, made], dim=1)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_loss_is_the_mean_over_tokens_whatever_it_is_computed_in(dtype):
    task, model = HFTask({"model": "a/b", "dtype": dtype}), Next()
    right = hf.TokenBatch.of(np.arange(10).reshape(2, 5))
    wrong = hf.TokenBatch(right.inputs, right.targets + 1)
    likely = math.log(math.exp(5) + 299)
    assert [task.loss(model, batch).item() for batch in (right, wrong)] == pytest.approx([likely - 5, likely])
    assert model.given == [([[0, 1, 2, 3], [5, 6, 7, 8]], dtype == "bfloat16")] * 2


def test_a_prompt_is_continued_by_what_fits_into_the_context():
    task, model = HFTask({"model": "a/b", "context": 3}), Next()
    task.tokenizer = reads = spelling(None)
    first = reads("ABCD")["input_ids"]
    assert task.sample(model, "ABCD", 2, 0.0, 0) == reads.decode([first[-1] + 1, first[-1] + 2]) == "EF"
    assert [given for given, _ in model.given] == [[first[1:]], [[*first[2:], first[-1] + 1]]]
    model.given.clear()
    task.sample(model, "", 1, 0.0, 0)
    assert model.given[0][0] == [[reads.eos_token_id]], "nothing is continued from the end of something else"


def test_a_model_for_conversations_answers_below_the_question():
    """With its template; where it has none the question is continued."""
    task, model = HFTask({"model": "a/b", "chat": True, "context": 9}), Next()
    task.tokenizer = reads = spelling()
    state = torch.get_rng_state()
    likeliest, again, other = (task.sample(model, "So?", 5, *how) for how in ((0.0, 1), (0.5, 1), (0.5, 2)))
    assert likeliest == again != other, "the seed decides"
    assert torch.equal(torch.get_rng_state(), state), "training goes on with its own numbers"
    assert (likeliest[0], len(likeliest)) == ("\n", 6)
    asked = [reads("<user>So?</s><assistant>", add_special_tokens=False)["input_ids"]]
    how = [{name: value for name, value in given.items() if name != "attention_mask"} for _, given in model.given]
    assert [given for given, _ in model.given] == [asked] * 3
    always = {"max_new_tokens": 5, "use_cache": True, "eos_token_id": [7, reads.eos_token_id]}
    assert how == [
        {**always, "do_sample": False, "temperature": None, "top_p": None, "top_k": None},
        *[{**always, "do_sample": True, "temperature": 0.5}] * 2,
    ]
    task.tokenizer = spelling(None)
    assert task.sample(model, "AB", 1, 0.0, 0) == "C"


LEARNS: dict[str, dict[str, Any]] = {
    "full": {},
    "lora": LORA,
    "lora, bfloat16": {**LORA, "dtype": "bfloat16"},
    "muon": {"optimizer": "muon"},
    "muon, lora": {**LORA, "optimizer": "muon", "learning_rate": 2e-2},
}


@pytest.mark.slow
@pytest.mark.parametrize("options", LEARNS.values(), ids=list(LEARNS))
def test_it_learns(folder: Path, text: Path, options: dict[str, Any]) -> None:
    task = task_of(folder, text, **options)
    torch.manual_seed(0)
    model = task.build_model()
    named = dict(trainable(model))
    assert all((".lora_" in name) == options.get("lora", False) for name in named)
    assert all(parameter.dtype == torch.float32 for parameter in named.values()), "what is trained is float32"
    frozen = {parameter.dtype for parameter in model.parameters() if not parameter.requires_grad}
    assert frozen == ({getattr(torch, options.get("dtype", "float32"))} if options.get("lora") else set())
    optimizer = task.build_optimizer(model)
    if isinstance(optimizer, Muon):
        matrices = {id(p) for group in optimizer.param_groups if group["matrices"] for p in group["params"]}
        assert {name for name, p in named.items() if id(p) in matrices} == {
            name for name, p in named.items() if p.ndim == 2 and "embed" not in name and "head" not in name
        }
    assert heldout_loss(task, model, task.heldout_batches()) == pytest.approx(math.log(384), abs=0.2)
    batch = next(task.batches(0, "w"))  # always the same: adapters alone learn too little of other text
    losses = []
    for _ in range(40):
        loss: Any = task.loss(model, batch)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    assert losses[-1] < losses[0] - 0.2
    said = task.sample(model.eval(), "def ", 5, 0.0, 0)
    assert said == task.sample(model, "def ", 5, 0.0, 1)


@pytest.mark.release
async def test_workers_with_their_own_places_fine_tune_one_checkpoint(
    run_url: str, run_name: str, folder: Path, text: Path, tmp_path: Path
) -> None:
    """`anabranch worker URL --task hf --model DIR --data DIR --lora`, who does not fit, sample and export."""
    own = {"context": 32, "batch": 2, "learning_rate": 1e-2, "lora": True}
    spec = make_spec(run_name, task={"name": "hf", "options": own})
    places = ("--model", str(folder), "--data", str(text), "--lora")
    (tmp_path / "run").mkdir()
    async with bench(run_url, spec, directory=tmp_path / "run", drain_s=60.0) as run:
        with process("worker", run_url, "--name", "w", "--task", "hf", *places) as worker:
            await run.reach(3)
            whole = MemberOptions(name="x", task_options={"model": str(folder), "data": str(text), "lora": False})
            with pytest.raises(LayoutMismatch, match=r"this model differs from the run's: .*lm_head\.weight"):
                await asyncio.to_thread(run_worker, run.url, whole, Ending())
            await run.command("stop")
            said = (await asyncio.to_thread(worker.communicate, timeout=60))[0].decode()
            assert worker.returncode == 0, said
            assert f"model folder: checksum {checksum_of(folder)}" in said
        assert run.state.counts.get("ledger mismatches", 0) == 0
    options = {"model": str(folder), "lora": True}
    assert sample_checkpoint(tmp_path / "run", "def ", 5, 0.0, 0, options=options).startswith("def ")
    written = export_checkpoint(tmp_path / "run", tmp_path / "out", ExportOptions(config=folder))
    assert written == ["adapter_config.json", "adapter_model.safetensors"]


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
async def test_a_whole_model_is_fine_tuned_measured_and_exported(
    run_url: str,
    run_name: str,
    folder: Path,
    text: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    optimizer: str,
) -> None:
    monkeypatch.setattr(os, "nice", lambda by: by)  # this process is not the evaluator's own
    options = {
        "model": str(folder),
        "data": str(text),
        "context": 32,
        "batch": 2,
        "learning_rate": 1e-2,
        "optimizer": optimizer,
    }
    spec = make_spec(run_name, task={"name": "hf", "options": options})
    (tmp_path / "run").mkdir()
    async with bench(run_url, spec, directory=tmp_path / "run", drain_s=60.0) as run:
        members = [
            asyncio.to_thread(run_worker, run.url, MemberOptions(name="w"), Ending()),
            asyncio.to_thread(run_evaluator, run.url, MemberOptions(name="e", every_s=0.1), Ending()),
        ]
        taking_part = asyncio.gather(*members)
        await run.reach(2)
        await wait_until(lambda: len(run.state.heldout) >= 2, "two measurements")
        await run.settle()  # no merge is under way while this looks at the model
        await run.command("stop")
        await taking_part
        await run.synchronizer.stopped.wait()  # the last checkpoint is written
        roles = {m.role for m in run.state.members.values()} | {d.role for d in run.state.departed}
        assert roles == {"worker", "evaluator"}
        global_model = run.synchronizer.global_model
        assert global_model is not None
        assert global_model.layout is not None
        trained = unflatten(global_model.layout, [version.theta for version in global_model.versions])
    export_checkpoint(tmp_path / "run", tmp_path / "out")
    ours: Any = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    theirs: Any = transformers.AutoModelForCausalLM.from_pretrained(folder)
    before, after = dict(theirs.named_parameters()), dict(ours.named_parameters())
    for name, theta in trained.items():
        assert np.array_equal(after[name].detach().numpy(), theta), name
    assert any(not torch.equal(before[name], after[name]) for name in trained), "it was trained"
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "out").decode([1]) is not None


def in_four_bits(folder, small):
    settings = transformers.BitsAndBytesConfig(load_in_4bit=True)
    transformers.AutoModelForCausalLM.from_pretrained(folder, quantization_config=settings).save_pretrained(small)
    transformers.AutoTokenizer.from_pretrained(folder).save_pretrained(small)
    return small


def test_a_base_in_four_bits_has_the_same_adapters(folder, text, tmp_path):
    """So a small card and a large one train together."""
    in_four_bits(folder, tmp_path / "small")
    task, whole = task_of(tmp_path / "small", text, **LORA), task_of(folder, text, **LORA).build_model()
    model = task.build_model()
    assert any(type(module).__name__ == "Linear4bit" for module in model.modules())
    assert {n: p.shape for n, p in trainable(model)} == {n: p.shape for n, p in trainable(whole)}
    task.loss(model, next(task.batches(0, "w"))).backward()
    assert any(parameter.grad.any() for _, parameter in trainable(model))


def test_a_batch_is_chosen_for_a_base_in_four_bits(folder, text, tmp_path, monkeypatch):
    monkeypatch.setattr(fit, "PROBE_S", 0.01)
    monkeypatch.setattr(fit, "_best", lambda speeds: next(speeds))
    task = task_of(in_four_bits(folder, tmp_path / "small"), text, **LORA)
    model = task.build_model()
    before = {name: value.clone() for name, value in model.state_dict().items()}
    assert fit.choose_batch(task, model, "auto") == 1
    assert all(torch.equal(before[name], value) for name, value in model.state_dict().items())


# --- export ---------------------------------------------------------------------------------------------------


async def test_exported_adapters_are_what_peft_loads(folder: Path, text: Path, tmp_path: Path) -> None:
    import peft

    task = task_of(folder, text, **LORA)
    model = task.build_model().eval()
    with torch.no_grad():
        for _, parameter in trainable(model):
            parameter.normal_(std=0.1)
    tensors = {name: parameter.detach().numpy() for name, parameter in trainable(model)}
    spec = parse_spec({"rounds": {"fragments": 2}, "task": {"name": "hf", "options": {**LORA, "model": str(folder)}}})
    where = await save_model(tmp_path / "c", spec, tensors)
    export_checkpoint(where, tmp_path / "out")
    assert entries(tmp_path / "out") == ["adapter_config.json", "adapter_model.safetensors"]
    loaded = peft.PeftModel.from_pretrained(
        transformers.AutoModelForCausalLM.from_pretrained(folder), tmp_path / "out"
    )
    ids = torch.arange(12).reshape(1, 12)
    assert torch.equal(loaded.eval()(input_ids=ids).logits, model(input_ids=ids).logits)
    ours: Any = model
    ours.save_pretrained(tmp_path / "peft")
    theirs = load_file(tmp_path / "peft" / "adapter_model.safetensors")
    assert theirs.keys() == load_file(tmp_path / "out" / "adapter_model.safetensors").keys()


async def save_trained(place, model, options):
    """A checkpoint of adapters that have learned something, in a run with these options."""
    with torch.no_grad():
        for _, parameter in trainable(model):
            parameter.normal_(std=0.1)
    tensors = {name: parameter.detach().numpy() for name, parameter in trainable(model)}
    spec = parse_spec({"rounds": {"fragments": 2}, "task": {"name": "hf", "options": options}})
    await save_model(place, spec, tensors, description=described(model))


async def test_adapters_write_with_the_scale_that_they_were_trained_with(folder, text, tmp_path):
    """A Trainer's, say, in a run whose options do not name it."""
    own = {"model": str(folder), "lora": True, "lora_r": LORA["lora_r"]}
    model = task_of(folder, text, **LORA).build_model().eval()
    await save_trained(tmp_path / "c", model, own)
    _, loaded = load_checkpoint_model(tmp_path / "c")
    ids = torch.arange(12).reshape(1, 12)
    assert torch.equal(loaded(input_ids=ids).logits, model(input_ids=ids).logits)


async def test_adapters_are_added_to_a_base_in_four_bits(folder, text, tmp_path):
    """If the run began on a small card it is the one that is known."""
    own = {**LORA, "model": str(in_four_bits(folder, tmp_path / "small"))}
    model = task_of(tmp_path / "small", text, **LORA).build_model().eval()
    await save_trained(tmp_path / "c", model, own)
    export_checkpoint(tmp_path / "c", tmp_path / "whole", ExportOptions("merged"))
    whole = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "whole").eval()
    ids = torch.arange(12).reshape(1, 12)
    torch.testing.assert_close(whole(input_ids=ids).logits, model(input_ids=ids).logits, rtol=1e-3, atol=1e-4)


PEFT = [
    {"alpha_pattern": {"q_proj": 3}},
    {"rank_pattern": {"layers.0.self_attn.q_proj": 4}},
    {"use_rslora": True},
    {"use_dora": True},
    {"init_lora_weights": "gaussian"},
    {"modules_to_save": ["lm_head", "norm"]},
    {"target_modules": ["q_proj", "embed_tokens"]},
]


@pytest.mark.parametrize("settings", PEFT, ids=lambda settings: next(iter(settings)))
@pytest.mark.slow
async def test_what_decides_an_adapters_effect_survives_export(
    folder: Path, tmp_path: Path, settings: dict[str, Any]
) -> None:
    import peft

    base = transformers.AutoModelForCausalLM.from_pretrained(folder)
    chosen = {"r": 2, "lora_alpha": 7, "target_modules": ["q_proj", "v_proj"], **settings}
    model: Any = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", **chosen)).eval()
    with torch.no_grad():
        for _, parameter in trainable(model):
            parameter.add_(torch.randn_like(parameter) * 0.1)
    tensors = {name: parameter.detach().numpy() for name, parameter in trainable(model)}
    spec = parse_spec({"rounds": {"fragments": 2}, "task": {"name": "own.module:Task"}})
    model.save_pretrained(tmp_path / "peft", save_embedding_layers=False)
    kept = {"named": None, "kept": described(model)}  # with --config, and as runs keep it by themselves
    ids = torch.arange(12).reshape(1, 12)
    for how, description in kept.items():
        where = await save_model(tmp_path / how, spec, tensors, description=description)
        config = tmp_path / "peft" if description is None else None
        export_checkpoint(where, tmp_path / f"{how}-out", ExportOptions(config=config))
        loaded = peft.PeftModel.from_pretrained(
            transformers.AutoModelForCausalLM.from_pretrained(folder), tmp_path / f"{how}-out"
        )
        assert torch.equal(loaded.eval()(input_ids=ids).logits, model(input_ids=ids).logits)
    export_checkpoint(tmp_path / "kept", tmp_path / "whole", ExportOptions("merged"))
    whole = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "whole").eval()
    torch.testing.assert_close(whole(input_ids=ids).logits, model(input_ids=ids).logits, rtol=1e-3, atol=1e-4)
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "whole").decode([1]) is not None


def write_config(folder: Path, **changes: Any) -> Path:
    path = folder / "adapter_config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), **changes}))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"r": 5}, "has adapters of rank 4, the config has 5"),
        ({"rank_pattern": {"q_proj": 9}}, r"q_proj has adapters of rank 4, the config has 9"),
        ({"use_dora": True}, "use_dora is True, the checkpoint has no magnitude vectors"),
        ({"init_lora_weights": "pissa"}, "init_lora_weights = 'pissa' changed the base model"),
        ({"peft_type": "LOHA"}, "peft_type is 'LOHA', the checkpoint has LoRA adapters"),
    ],
)
async def test_a_config_of_other_adapters_is_refused(
    folder: Path, text: Path, tmp_path: Path, changes: dict[str, Any], words: str
) -> None:
    model: Any = task_of(folder, text, **LORA).build_model()
    tensors = {name: parameter.detach().numpy() for name, parameter in trainable(model)}
    spec = parse_spec({"rounds": {"fragments": 2}, "task": {"name": "own.module:Task"}})
    where = await save_model(tmp_path / "c", spec, tensors)
    model.save_pretrained(tmp_path / "peft")
    config = write_config(tmp_path / "peft", **changes)
    with pytest.raises(CheckpointError, match=words):
        export_checkpoint(where, tmp_path / "out", ExportOptions(config=config))


def test_adapters_of_another_scale_are_refused(nobody, folder, text):
    """They have the run's shapes, so nothing else tells."""
    first, other = (task_of(folder, text, **{**LORA, "lora_alpha": alpha}).build_model() for alpha in (8, 16))
    spec = parse_spec({"task": {"name": "hf", "options": {}}})
    record = RunRecord(spec, layout_of(spec, first, {}), description=described(first))
    Session(nobody, first)._prepare(record)
    with pytest.raises(LayoutMismatch, match="lora_alpha = 16 here, 8 in the run"):
        Session(nobody, other)._prepare(record)


async def test_adapters_of_another_trainer_need_their_config(folder: Path, text: Path, tmp_path: Path) -> None:
    model: Any = task_of(folder, text, **LORA).build_model()
    tensors = {name: parameter.detach().numpy() for name, parameter in trainable(model)}
    spec = parse_spec({"rounds": {"fragments": 2}, "task": {"name": "own.module:Task"}})
    where = await save_model(tmp_path / "c", spec, tensors)
    with pytest.raises(UsageError, match=r"their scale is unknown \(lora_alpha\): name the adapter_config\.json"):
        export_checkpoint(where, tmp_path / "out")
    model.save_pretrained(tmp_path / "peft")
    assert len(export_checkpoint(where, tmp_path / "out", ExportOptions(config=tmp_path / "peft"))) == 2
    more = {**tensors, "base_model.model.score.weight": np.ones((2, 2), np.float32)}
    where = await save_model(tmp_path / "d", spec, more)
    with pytest.raises(CheckpointError, match=r"score\.weight.* is not a plain LoRA weight.*safetensors"):
        export_checkpoint(where, tmp_path / "other", ExportOptions(config=tmp_path / "peft"))
