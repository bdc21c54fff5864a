"""The callback for Hugging Face's Trainer, with a tiny random model against a real synchronizer."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import transformers
from safetensors.numpy import load_file

from anabranch.errors import LayoutMismatch, UsageError
from anabranch.frontends.huggingface.callback import AnabranchCallback
from anabranch.frontends.huggingface.step_counter import StepCounter
from anabranch.frontends.trainers import callback_base
from anabranch.spec import RunSpec
from anabranch.workers.common.notice import ShutdownNotice
from anabranch.workers.model.token_count import predictions
from anabranch.workers.muon import Muon
from tests.support.harness import Bench, bench, make_spec
from tests.support.training.sessions import run_model
from tests.support.wait import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # by PEFT

EXAMPLES = Path(__file__).parents[3] / "examples"
ROWS, PREDICTIONS = 4, 31  # a micro-batch
TINY_BERT = {"vocab_size": 4, "hidden_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}


@pytest.fixture(scope="module")
def hf_trainer() -> Iterator[Any]:
    """The example, for its model and its data."""
    sys.path.insert(0, str(EXAMPLES))
    yield import_module("hf_trainer")
    sys.path.remove(str(EXAMPLES))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory, hf_trainer: Any) -> Path:
    made = tmp_path_factory.mktemp("model")
    hf_trainer.make_tiny_model(made, hf_trainer.text_of(None))
    return made


@pytest.fixture
def data(folder: Path, hf_trainer: Any) -> Any:
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    return hf_trainer.blocks(tokenizer, hf_trainer.text_of(None))


def load(folder: Path) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


def trainer_of(
    model: Any,
    data: Any,
    where: Path,
    *callbacks: Any,
    eval_dataset: Any = None,
    optimizers: Any = (None, None),
    **settings: Any,
) -> Any:
    standard: dict[str, Any] = {
        "max_steps": 10_000,
        "per_device_train_batch_size": ROWS,
        "learning_rate": 5e-3,
        "use_cpu": True,
        "save_strategy": "no",
        "report_to": "none",
        "lr_scheduler_type": "constant",
        "disable_tqdm": True,
    }
    arguments = transformers.TrainingArguments(output_dir=str(where), **{**standard, **settings})
    return transformers.Trainer(
        model=model,
        args=arguments,
        train_dataset=data,
        eval_dataset=eval_dataset,
        callbacks=list(callbacks),
        optimizers=optimizers,
    )


def spec_of(run: str, **sections: Any) -> RunSpec:
    return make_spec(run, task={"name": "x:Y", "options": {}}, **sections)


def equal(model: Any, run: Bench) -> bool:
    there = run.given_model()
    return all(torch.equal(p.detach(), torch.from_numpy(there[n].copy())) for n, p in model.named_parameters())


class Watch(transformers.TrainerCallback):
    """Notes what the model is at the begin of each step."""

    def __init__(self, run: Bench) -> None:
        self.run = run
        self.steps = 0
        self.as_the_run_at_first = False

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self.steps == 0:
            self.as_the_run_at_first = equal(kwargs["model"], self.run)
        self.steps += 1


async def books_of(run: Bench, number: int = 0) -> Any:
    await wait_until(
        lambda: len(run.event_log("closed")) > number, "its books are closed"
    )  # the event log is what is stored
    return run.state.departed[number]


# --- taking part ----------------------------------------------------------------------------------------------


class Recorder(torch.nn.Linear):
    """Records the rows that it trains on, and a random number per batch in place of a dropout mask."""

    def __init__(self):
        super().__init__(1, 1)
        self.rows, self.masks = [], []

    def forward(self, input_ids):
        self.rows += input_ids[:, 0].tolist()
        self.masks.append(torch.rand(()).item())
        return {"loss": super().forward(input_ids.float()).mean()}


NUMBERS = [{"input_ids": [number]} for number in range(8 * ROWS)]


@pytest.mark.parametrize("resume_at", [0, 2, 8], ids=["fresh", "resumed in an epoch", "resumed between epochs"])
@pytest.mark.parametrize("settings", [{}, {"data_seed": 1}, {"train_sampling_strategy": "group_by_length"}], ids=str)
async def test_a_restarted_trainer_has_new_batches_and_masks(run_url, run_name, tmp_path, settings, resume_at):
    checkpoint = str(tmp_path / f"checkpoint-{resume_at}") if resume_at else None
    if resume_at:
        trainer_of(Recorder(), NUMBERS, tmp_path, max_steps=resume_at, save_strategy="steps", **settings).train()
    one, two = Recorder(), Recorder()
    async with bench(run_url, spec_of(run_name)):
        for model in (one, two):
            callback = AnabranchCallback(run_url, name="w")
            trainer = trainer_of(model, NUMBERS, tmp_path, callback, max_steps=resume_at + 3, **settings)
            await asyncio.to_thread(trainer.train, checkpoint)
    assert one.rows != two.rows
    assert not set(one.masks) & set(two.masks)


async def test_without_reseeding_a_trainer_keeps_its_order_and_saves_the_global_model(run_url, run_name, tmp_path):
    alone, model = Recorder(), Recorder()
    trainer_of(alone, NUMBERS, tmp_path, max_steps=3).train()
    callback, logged = AnabranchCallback(run_url, reseed=False), {}
    model.register_forward_hook(lambda *_: logged.update(callback.session._client.vitals.logged))
    async with bench(run_url, spec_of(run_name)) as run:
        trainer = trainer_of(model, NUMBERS, tmp_path, callback, max_steps=3)
        await asyncio.to_thread(trainer.train)
        trainer.save_model()
        await run.reach(1)
        assert load_file(tmp_path / "model.safetensors") == run_model(run)
    assert model.rows == alone.rows
    assert logged == {"dataset_size": len(NUMBERS)}


async def test_a_trainer_adopts_learns_and_stops_with_the_run(
    run_url: str, run_name: str, folder: Path, data: Any, tmp_path: Path
) -> None:
    """With gradient accumulation and evaluation in between: one step each for the run, of training tokens only."""
    model = load(folder)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.01)
    async with bench(run_url, spec_of(run_name)) as run:
        first = trainer_of(load(folder), data, tmp_path, AnabranchCallback(run.url, name="first"), max_steps=3)
        await asyncio.to_thread(first.train)
        await books_of(run)
        await run.settle()
        await run.command("resume")
        watch = Watch(run)
        trainer = trainer_of(
            model,
            data,
            tmp_path,
            AnabranchCallback(run.url, name="second"),
            watch,
            eval_dataset=data[:4],
            gradient_accumulation_steps=2,
            eval_strategy="steps",
            eval_steps=10,
            logging_steps=5,
        )
        training = asyncio.create_task(asyncio.to_thread(trainer.train))
        await wait_until(lambda: min(run.versions()) >= 6, "it takes part")
        await run.command("stop")
        done = await training
        assert watch.as_the_run_at_first, "it begins with the global model, not its own"
        assert done.global_step == watch.steps < 10_000
        ledger = await run.parted("second")
        assert ledger["processed"] == watch.steps * 2 * ROWS * PREDICTIONS
        assert ledger["applied"] > 0
        assert trainer.state.log_history[0]["loss"] > done.training_loss
        assert run.state.counts.get("ledger mismatches", 0) == 0


async def test_it_goes_on_from_a_checkpoint_with_the_runs_model(
    run_url: str, run_name: str, folder: Path, data: Any, tmp_path: Path
) -> None:
    async with bench(run_url, spec_of(run_name)) as run:
        where = {"save_strategy": "steps", "save_steps": 5}
        begun = trainer_of(load(folder), data, tmp_path, AnabranchCallback(run.url, name="w"), max_steps=5, **where)
        await asyncio.to_thread(begun.train)
        await books_of(run)
        await run.settle()
        await run.command("resume")
        watch = Watch(run)
        again = trainer_of(
            load(folder), data, tmp_path, AnabranchCallback(run.url, name="w"), watch, max_steps=9, **where
        )
        done = await asyncio.to_thread(again.train, resume_from_checkpoint=True)
        assert (done.global_step, watch.steps) == (9, 4)
        assert watch.as_the_run_at_first
        assert (await books_of(run, 1)).processed == 4 * ROWS * PREDICTIONS


async def test_a_trainer_with_muon_goes_on_from_its_checkpoint(
    run_url: str, run_name: str, folder: Path, data: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """`accelerate` wraps the optimizer; nothing of it is taken for a copy of the parameters."""
    where = {"save_strategy": "steps", "save_steps": 5}
    momenta: list[dict[str, torch.Tensor]] = []

    class Momenta(transformers.TrainerCallback):
        def note(self, optimizer: Any, model: Any) -> None:
            kept = {name: optimizer.state.get(p, {}).get("momentum_buffer") for name, p in model.named_parameters()}
            momenta.append({name: value.clone() for name, value in kept.items() if value is not None})

        def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            self.note(kwargs["optimizer"], kwargs["model"])

        def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            self.note(kwargs["optimizer"], kwargs["model"])

    async with bench(run_url, spec_of(run_name)) as run:
        for steps, resume in ((5, False), (9, True)):
            model = load(folder)
            callback = AnabranchCallback(run.url, name="w")
            trainer = trainer_of(
                model,
                data,
                tmp_path,
                callback,
                Momenta(),
                max_steps=steps,
                optimizers=(Muon.of(model), None),
                **where,
            )
            done = await asyncio.to_thread(trainer.train, resume_from_checkpoint=resume)
            assert done.global_step == steps
            await books_of(run, int(resume))
            await run.settle()
            await run.command("resume")
        assert run.state.counts.get("ledger mismatches", 0) == 0
    begun, after, resumed, _ = momenta
    assert not begun
    assert len(after) == sum(p.ndim == 2 for p in load(folder).model.layers.parameters())
    assert resumed.keys() == after.keys()
    assert all(torch.equal(resumed[name], value) for name, value in after.items())
    assert "copies" not in caplog.text


async def test_the_learning_rate_may_follow_the_runs_tokens(
    run_url: str, run_name: str, folder: Path, data: Any, tmp_path: Path
) -> None:
    rates: list[float] = []

    class Rates(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            rates.append(kwargs["optimizer"].param_groups[0]["lr"])

    async with bench(run_url, spec_of(run_name)) as run:
        callback = AnabranchCallback(run.url, learning_rate=lambda tokens: 0.25 if tokens == 0 else 0.125)
        trainer = trainer_of(load(folder), data, tmp_path, callback, Rates(), learning_rate=1e-9)
        training = asyncio.create_task(asyncio.to_thread(trainer.train))
        await wait_until(lambda: 0.125 in rates, "the run has merged some")
        await run.command("stop")
        await training
    assert rates[0] == 0.25
    assert set(rates) == {0.25, 0.125}


async def test_an_error_in_training_leaves_without_a_contribution(
    run_url: str, run_name: str, folder: Path, data: Any, tmp_path: Path
) -> None:
    class Breaks(transformers.TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 2:
                raise ArithmeticError("boom")

    async with bench(run_url, spec_of(run_name, rounds={"inner_steps": 100})) as run:

        def train() -> None:
            with AnabranchCallback(run.url, name="w") as callback:
                trainer_of(load(folder), data, tmp_path, callback, Breaks()).train()

        with pytest.raises(ArithmeticError, match="boom"):
            await asyncio.to_thread(train)
        ledger = await books_of(run)
        assert (await run.logged_events("gone"))[0]["reason"] == "w left: ArithmeticError"
        assert (ledger.processed, ledger.discarded) == (2 * ROWS * PREDICTIONS, 2 * ROWS * PREDICTIONS)


async def test_adapters_of_another_shape_are_refused_naming_the_tensor(
    run_url: str, run_name: str, folder: Path, data: Any, tmp_path: Path, hf_trainer: Any
) -> None:
    """And a model whose adapters alone are trained has nothing else in the run."""
    async with bench(run_url, spec_of(run_name)) as run:
        model = hf_trainer.with_adapters(load(folder))
        callback = AnabranchCallback(run.url, name="w")
        await asyncio.to_thread(trainer_of(model, data, tmp_path, callback, max_steps=2).train)
        names = list(run.given_model())
        assert "base_model.model.model.layers.0.self_attn.q_proj.lora_A.default.weight" in names
        assert all(".lora_" in name for name in names)
        kept = run.synchronizer.term.memory().description  # which exports need
        assert kept["adapters"]["default"]["lora_alpha"] == model.peft_config["default"].lora_alpha
        assert kept["architecture"]["architectures"] == ["LlamaForCausalLM"]
        whole = trainer_of(load(folder), data, tmp_path, AnabranchCallback(run.url, name="x"))
        with pytest.raises(LayoutMismatch, match=r"lm_head\.weight. exists here but not in the run"):
            await asyncio.to_thread(whole.train)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (
            {"fsdp": True, "fsdp_config": {"version": 1}},
            r'only FSDP2 is supported; set fsdp_config = \{"version": 2\}',
        ),
    ],
)
def test_what_would_train_other_parameters_is_refused(
    nobody: str, settings: dict[str, Any], words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FSDP_CPU_RAM_EFFICIENT_LOADING", "false")  # transformers sets it, for good
    arguments = transformers.TrainingArguments(output_dir=str(tmp_path), use_cpu=True, report_to="none", **settings)
    with pytest.raises(UsageError, match=words):
        AnabranchCallback(nobody).on_train_begin(arguments, None, None, model=None)


# --- counting -------------------------------------------------------------------------------------------------


def tensor(*rows: list[int]) -> torch.Tensor:
    return torch.tensor(rows)


def test_predictions_are_counted_as_the_trainer_does(folder: Path) -> None:
    causal = predictions(load(folder))
    other = predictions(torch.nn.Linear(1, 1))
    labels = tensor([1, 2, -100, 4], [-100, 2, 3, -100])
    mask = tensor([1, 1, 1, 0], [1, 1, 0, 0])
    ids = tensor([1, 2, 3, 0], [1, 2, 0, 0])
    assert causal({"labels": labels, "attention_mask": mask}) == 4, "the first label of a row predicts nothing"
    assert other({"labels": labels, "attention_mask": mask}) == 5
    assert causal({"shift_labels": labels, "labels": labels}) == 5
    assert causal({"input_ids": ids, "attention_mask": mask}) == 5
    assert causal({"input_ids": ids}) == 8
    assert other({"x": torch.ones(3, 7)}) == 3
    with pytest.raises(UsageError, match="pass tokens="):
        other({"scale": 2.0})


class Toy(torch.nn.Module):
    """As small as a model with a loss can be."""

    def __init__(self) -> None:
        super().__init__()
        self.table = torch.nn.Embedding(16, 16)

    def forward(
        self, input_ids: torch.Tensor, labels: torch.Tensor, num_items_in_batch: int | None = None
    ) -> dict[str, torch.Tensor]:
        reduction = "mean" if num_items_in_batch is None else "sum"
        logits = self.table(input_ids).flatten(0, 1)
        loss = torch.nn.functional.cross_entropy(logits, labels.flatten(), reduction=reduction)
        return {"loss": loss / (num_items_in_batch or 1)}


class Batched(Toy):
    """Called with one batch, as a mapping."""

    def forward(self, batch: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        return super().forward(batch["input_ids"], batch["labels"])


@pytest.mark.parametrize("how", ["in order", "half in order", "one mapping", "a user's mapping", "*args"])
def test_a_model_may_be_called_in_any_way(how: str) -> None:
    ids = torch.arange(16).reshape(2, 8)
    batch: Any = {"input_ids": ids, "labels": ids}
    model: Any = (Batched() if "mapping" in how else Toy()).train()
    if how == "*args":
        model.forward = lambda *args: Toy.forward(model, *args)
    counter = StepCounter(
        model, lambda inputs: next(v.numel() for v in inputs.values() if isinstance(v, torch.Tensor))
    )
    if how == "half in order":
        model(ids, labels=ids)
    elif "mapping" in how:
        model(batch if how == "one mapping" else transformers.BatchEncoding(batch))
    else:
        model(ids, ids)
    tokens, loss = counter.take()
    assert tokens == 16
    assert loss is not None


def test_predictions_in_one_mapping_are_counted() -> None:
    ids = torch.arange(16).repeat(3, 1)
    model = Batched().train()
    counter = StepCounter(model, predictions(model))
    model({"input_ids": ids, "labels": ids})
    assert counter.take()[0] == 48


@pytest.mark.slow
@pytest.mark.parametrize("compiled", [False, True])
def test_tokens_and_loss_are_summed_over_a_step_and_not_over_evaluation(compiled: bool) -> None:
    model = Toy().train()
    counter = StepCounter(model, predictions(model))
    called: Any = torch.compile(model, backend="eager") if compiled else model
    batches = [torch.arange(16).reshape(2, 8), torch.arange(8).reshape(1, 8)]
    means = [called(input_ids=x, labels=x)["loss"].item() for x in batches]
    mean = (16 * means[0] + 8 * means[1]) / 24
    with torch.no_grad():
        called(input_ids=batches[0], labels=batches[0])
    model.eval()
    called(input_ids=batches[0], labels=batches[0])
    model.train()
    tokens, loss = counter.take()
    assert loss is not None
    assert tokens == 24
    assert float(loss) == pytest.approx(mean)
    for x in batches:
        called(input_ids=x, labels=x, num_items_in_batch=24)
    tokens, loss = counter.take()
    assert loss is not None
    assert tokens == 24
    assert float(loss) == pytest.approx(mean)
    assert counter.take() == (0, None)
    counter.remove()
    called(input_ids=batches[0], labels=batches[0])
    assert counter.take() == (0, None)


@pytest.fixture
def session(monkeypatch):
    made = Mock(stopped=None, notice=ShutdownNotice(lambda: None), name="w", tokens=0, data_seed=1)
    monkeypatch.setattr(callback_base, "join", made.join)
    made.join.return_value = made
    return made


@pytest.mark.parametrize(("tokens", "counted"), [(None, 8 * ROWS), (lambda batch: len(batch["labels"]), ROWS)])
def test_tokens_are_counted_if_the_loss_calls_parts_of_the_model(nobody, session, tmp_path, tokens, counted):
    def compute_loss(model, inputs, **_):
        return model.table(inputs.pop("labels")).mean()

    rows = [{"input_ids": [1] * 8, "labels": [1] * 8}] * 32
    callback = AnabranchCallback(nobody, tokens=tokens)
    trainer = trainer_of(Toy(), rows, tmp_path, callback, max_steps=2, gradient_accumulation_steps=2)
    trainer.compute_loss = compute_loss
    trainer.train()
    assert [call.args[0] for call in session.step.call_args_list] == [2 * counted] * 2


@pytest.mark.parametrize(("nominal", "rates"), [(0.125, [0.5, 8.0]), (3.0, [0.5 / 16, 0.5])])
def test_parameter_groups_keep_their_ratio_under_the_runs_schedule(nobody, session, tmp_path, nominal, rates):
    model, seen = Recorder(), []
    optimizer = torch.optim.SGD([{"params": [model.weight]}, {"params": [model.bias], "lr": 2.0}], 0.125)
    optimizer.register_step_pre_hook(lambda *_: seen.append([group["lr"] for group in optimizer.param_groups]))
    callback = AnabranchCallback(nobody, learning_rate=lambda tokens: 0.5)
    settings = {"learning_rate": nominal, "lr_scheduler_type": "linear", "warmup_steps": 1, "max_steps": 2}
    trainer_of(model, NUMBERS, tmp_path, callback, optimizers=(optimizer, None), **settings).train()
    assert seen == [rates] * 2


@pytest.mark.parametrize("labels", [1, [1.0, 0.0]])
def test_a_classifier_joins_with_its_tokenizer_and_the_problem_type_of_its_labels(
    nobody, session, folder, tmp_path, labels
):
    model, seen = transformers.BertForSequenceClassification(transformers.BertConfig(**TINY_BERT)), []
    session.join.side_effect = lambda *_, processor, **__: (
        seen.append((model.config.problem_type, processor)) or session
    )
    trainer = trainer_of(
        model, [{"input_ids": [1], "labels": labels}] * 4, tmp_path, AnabranchCallback(nobody), max_steps=1
    )
    trainer.data_collator = transformers.DataCollatorWithPadding(
        transformers.AutoTokenizer.from_pretrained(folder), False
    )
    trainer.train()
    assert model.config.problem_type is not None
    assert seen == [(model.config.problem_type, trainer.data_collator.tokenizer)]


def test_a_trainer_leaves_the_run_before_it_loads_its_best_model(nobody, session, tmp_path):
    best = {"load_best_model_at_end": True, "save_strategy": "epoch", "eval_strategy": "epoch", "max_steps": 2}
    rows = [{"input_ids": [1], "labels": [1]}] * ROWS
    trainer = trainer_of(Toy(), rows, tmp_path, AnabranchCallback(nobody), eval_dataset=rows, **best)
    trainer._load_best_model = session.load_best
    trainer.train()
    assert [name for name, *_ in session.mock_calls if name in ("close", "load_best")] == ["close", "load_best"]
    assert session.close.call_args.kwargs["contribute"]


def test_a_step_that_fp16_skipped_is_none() -> None:
    model, steps = Toy().train(), list[int | str]()
    callback: Any = AnabranchCallback("redis://nobody/0")
    callback.session = SimpleNamespace(
        step=lambda tokens, loss: steps.append(tokens), skip=lambda: steps.append("adopts"), stopped=None
    )
    callback._counter = StepCounter(model, predictions(model))
    for rows, skipped in ((1, False), (2, True), (3, False)):
        ids = torch.arange(8).repeat(rows, 1)
        model(input_ids=ids, labels=ids)
        optimizer = SimpleNamespace(step_was_skipped=skipped)
        callback.on_step_end(None, None, transformers.TrainerControl(), optimizer=optimizer)
    assert steps == [8, "adopts", 24], "nor do its tokens count with the next one"


def test_a_trainer_joins_anew_and_stops_at_once_if_the_run_is_over(monkeypatch, nobody):
    left = []
    session = SimpleNamespace(
        stopped="epochs are done",
        notice=ShutdownNotice(lambda: None),
        name="w",
        tokens=0,
        close=lambda reason, contribute, final_s: left.append((reason, contribute)),
    )
    monkeypatch.setattr(callback_base, "join", lambda *given, **options: session)
    callback, control = AnabranchCallback(nobody), SimpleNamespace(should_training_stop=False)
    args = SimpleNamespace(load_best_model_at_end=False, fsdp="", deepspeed=None, n_gpu=1)
    model = torch.nn.Linear(1, 1)
    for _ in range(2):
        callback.on_train_begin(args, None, control, model=model)
    assert control.should_training_stop
    assert len(model._forward_hooks) == 1
    callback.on_train_end(args, None, control)
    assert left == [("training restarted", False), ("epochs are done", True)]
    assert not model._forward_hooks, "nothing is counted any more"
    callback.on_step_end(args, None, control)  # of a session that is left


def test_training_that_only_overflows_ends_with_the_run() -> None:
    callback: Any = AnabranchCallback("redis://nobody/0")
    callback.session = SimpleNamespace(skip=lambda: None, stopped="the run has stopped")
    callback._counter = SimpleNamespace(take=lambda factor: (8, None))
    control = transformers.TrainerControl()
    callback.on_step_end(None, None, control, optimizer=SimpleNamespace(step_was_skipped=True))
    assert control.should_training_stop


def test_evaluation_metrics_are_reported_without_the_timings(nobody: str) -> None:
    callback, shown = AnabranchCallback(nobody), {}
    callback.session = SimpleNamespace(log=shown.update)
    logs = {"eval_accuracy": 0.5, "eval_matrix": [1], "eval_runtime": 3.0, "eval_steps_per_second": 2.0, "epoch": 1.0}
    callback.on_log(None, None, None, logs=logs)
    assert shown == {"eval_accuracy": 0.5}


def test_where_a_model_returns_no_loss_what_was_logged_counts(nobody: str) -> None:
    model, steps = torch.nn.Linear(2, 2).train(), list[Any]()
    callback: Any = AnabranchCallback(nobody)
    callback.session = SimpleNamespace(step=lambda *told: steps.append(told), stopped=None, log=lambda _: None)
    callback._counter = StepCounter(model, lambda inputs: 0)
    for logs in ({"loss": 2.5}, {"eval_loss": 9.0}, None):
        model(torch.ones(1, 2))
        callback.on_log(None, None, None, logs=logs)
        callback.on_step_end(None, None, None)
    assert steps == [(1, 2.5)] * 3, "a step of no predictions counts as one"


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"deepspeed": "zero.json"}, r"deepspeed = 'zero\.json': it must be empty, .* Leave it out.* use FSDP2"),
        ({"deepspeed_plugin": object()}, "distributed_type: DEEPSPEED, .* Choose NO or MULTI_GPU"),
        ({"n_gpu": 3}, "n_gpu = 3: .* start it with `torchrun --nproc-per-node 3`"),
    ],
)
def test_what_keeps_the_parameters_elsewhere_is_refused(nobody: str, settings: dict[str, Any], words: str) -> None:
    plain = {"load_best_model_at_end": False, "fsdp": None, "deepspeed": None, "n_gpu": 1}
    arguments: Any = SimpleNamespace(**{**plain, **settings})
    with pytest.raises(UsageError, match=words):
        AnabranchCallback(nobody).on_train_begin(arguments, None, None, model=None)
