"""Every generated evaluation gives both workers the results of one process, whether it is divided or not."""

import random
import time
import weakref
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import pytorch_lightning as pl
import torch
import torchmetrics
import transformers
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.frontends.huggingface.predictions import divide_predictions
from anabranch.frontends.lightning.validation import divide_validation
from anabranch.inspection.captured_values import MAX_OBJECTS
from anabranch.trials.saved_state import SavedState
from anabranch.workers.common.patching import wrap
from tests.support.training.divided_evaluations import FIRST, SECOND, Facts, division_of, prepare, simulate

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # of other projects
BATCHES, BATCH, EVALUATIONS, CLASSES = 6, 16, 2, 100


def rows():
    inputs = torch.randn(BATCHES * BATCH, 4, generator=torch.Generator().manual_seed(1))
    return [{"number": n, "inputs": row, "labels": row.sum() * (1 + n)} for n, row in enumerate(inputs)]


class Kept:
    """What a script may keep from one batch to the next."""

    def __init__(self):
        self.outputs = []
        self.count = 0
        self.confusion = torch.zeros(CLASSES, CLASSES, dtype=torch.long)
        self.sums = torch.zeros(5000)
        self.array = np.zeros(10_000)
        self.by_example = {number: [] for number in range(1000)}

    def summary(self):
        return {
            "outputs": self.outputs,
            "count": self.count,
            "confusion": self.confusion.nonzero().tolist(),
            "sums": self.sums.sum().item(),
            "array": self.array.sum(),
            "by example": [number for number, kept in self.by_example.items() for _ in kept],
        }


#: Each gets the `Kept` and the number of one example.
KEEPING = {
    "a list": lambda kept, number: kept.outputs.append(number),
    "a counter": lambda kept, number: setattr(kept, "count", kept.count + number + 1),
    "a confusion matrix": lambda kept, number: kept.confusion[number, 3].add_(1),
    "a write through data": lambda kept, number: kept.sums.data[1 + number].add_(1),
    "a numpy array": lambda kept, number: np.add.at(kept.array, 1 + number, 1),
    "one of many lists": lambda kept, number: kept.by_example[1 + number].append(number),
}


def log_metric(module, outputs, labels):
    module.log("batch error", module.error(outputs, labels))
    module.log("error", module.error)


def update_members(module, outputs, labels):
    module.metrics["absolute"].update(outputs, labels)
    module.metrics["rows"].update(torch.ones_like(outputs))


def overwrite_after_the_update(module, outputs, labels):
    copied = outputs.clone()
    module.error.update(copied, labels)
    module.ordered.update(outputs)
    copied.zero_()


def compute_so_far(module, outputs, labels):
    module.error.update(outputs, labels)
    module.log("error so far", module.error.compute())


#: Each gets the module, its outputs and the labels. Only the last one keeps an evaluation whole.
LOGGING = {
    "a logged mean": lambda module, outputs, labels: module.log("loss", (outputs - labels).abs().mean()),
    "a logged maximum": lambda module, outputs, labels: module.log("largest", outputs.max(), reduce_fx="max"),
    "a logged metric": log_metric,
    "a collection": lambda module, outputs, labels: module.log_dict(module.together(outputs, labels)),
    "members of a collection": update_members,
    "a tensor that is overwritten": overwrite_after_the_update,
    "a computed metric": compute_so_far,
}
ONSETS = {
    "always": lambda evaluation, batch: True,
    "from the second evaluation": lambda evaluation, batch: evaluation > 0,
    "in one batch": lambda evaluation, batch: batch == 2,
    "in the last batch": lambda evaluation, batch: batch == BATCHES - 1,
}


@dataclass
class Case:
    effects: list[str]
    onset: str  # of the first effect
    in_inference_mode: bool  # Tensors that are created there have no version counter.

    def apply(self, evaluation, numbers, kept, *logged):
        for place, name in enumerate(self.effects):
            if place == 0 and not ONSETS[self.onset](evaluation, numbers[0] // BATCH):
                continue
            if name in KEEPING:
                KEEPING[name](kept, numbers[0])
            else:
                LOGGING[name](*logged)

    @property
    def is_divisible(self):
        return all(name in LOGGING and name != "a computed metric" for name in self.effects)


def generate(seed, kinds, companions):
    draw = random.Random(seed)
    first = list(kinds)[seed % len(kinds)]
    others = draw.sample([name for name in companions if name != first], min(1, len(companions)))
    onsets = list(ONSETS)
    return Case([first, *others], onsets[(seed + seed // len(kinds)) % len(onsets)], draw.random() < 0.5)


def counter():
    """Return a function that counts its calls where no check for side effects looks."""
    counts = Counter()
    hidden = weakref.ref(counts)
    return counts, lambda name: hidden().update([name])


class Module(pl.LightningModule):
    def __init__(self, case, count):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(4, 1)
        self.case = case
        self.count = count
        self.error = torchmetrics.MeanSquaredError()
        self.ordered = torchmetrics.CatMetric()
        self.together = torchmetrics.MetricCollection([torchmetrics.R2Score(), torchmetrics.ExplainedVariance()])
        members = {"absolute": torchmetrics.MeanAbsoluteError(), "rows": torchmetrics.SumMetric()}
        self.metrics = torchmetrics.MetricCollection(members)
        self.kept = Kept()
        self.history = []

    def training_step(self, batch, index):
        return self.layer(batch["inputs"]).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.001)

    def on_validation_epoch_start(self):
        if self.case.in_inference_mode:
            with torch.inference_mode():
                self.kept = Kept()

    def validation_step(self, batch, index):
        self.count("batches")
        outputs = self.layer(batch["inputs"])[:, 0]
        with torch.inference_mode(self.case.in_inference_mode):
            self.case.apply(self.current_epoch, batch["number"].tolist(), self.kept, self, outputs, batch["labels"])

    def on_validation_end(self):
        metrics = (self.error, self.ordered, *self.together.values(), *self.metrics.values())
        states = [str(metric.metric_state) for metric in metrics]
        logged = {name: value.item() for name, value in self.trainer.callback_metrics.items()}
        self.history.append((logged, states, str(self.kept.summary())))


def with_lightning(case, facts):
    """Return the results of all evaluations, and the batches that this worker has computed."""
    counts, count = counter()
    module = Module(case, count)
    trainer = pl.Trainer(
        max_epochs=EVALUATIONS,
        limit_train_batches=1,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )

    def validate(shared, original):
        prepare(shared, trainer.global_step)
        with shared.evaluating(), ExitStack() as stack:
            divide_validation(trainer, shared, stack)
            return original()

    with ExitStack() as stack:
        if facts is not None:
            wrap(stack, trainer.fit_loop.epoch_loop.val_loop, "run", partial(validate, division_of(module, facts)))
        trainer.fit(module, DataLoader(rows(), BATCH), DataLoader(rows(), BATCH))
    return module.history, counts["batches"]


class Net(torch.nn.Module):
    def __init__(self, in_forward):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(4, 1)
        self.in_forward = in_forward

    def forward(self, number, inputs, labels):
        logits = self.layer(inputs)[:, 0]
        self.in_forward(number.tolist(), logits)
        return {"loss": (logits - labels).abs().mean(), "logits": logits}


def evaluate_with_trainer(folder, in_forward, facts, precision="32", **settings):
    """Yield the results of one evaluation after another."""
    model = Net(in_forward)
    arguments = transformers.TrainingArguments(
        str(folder), per_device_eval_batch_size=BATCH, use_cpu=True, report_to="none", disable_tqdm=True, **settings
    )
    trainer = transformers.Trainer(model, arguments, eval_dataset=rows())
    trainer.compute_metrics = lambda predicted, **_: {"ordered": float(predicted[0][::5].sum())}
    shared = division_of(model, facts or Facts(FIRST), precision)
    with ExitStack() as stack:
        divide_predictions(trainer, shared, stack)
        for step in range(EVALUATIONS):
            if facts is not None:
                prepare(shared, step)
            with shared.evaluating():
                metrics = trainer.evaluate()
            yield metrics["eval_loss"], metrics["eval_ordered"]


def with_trainer(folder, case, facts):
    counts, count = counter()
    kept = Kept()
    history = []

    def in_forward(numbers, _):
        count("batches")
        case.apply(len(history), numbers, kept)

    for metrics in evaluate_with_trainer(folder, in_forward, facts):
        history.append((metrics, str(kept.summary())))
    return history, counts["batches"]


def check(case, run):
    wanted, _ = run(case, None)
    first = Facts(FIRST)
    assert run(case, first)[0] == wanted, case
    history, batches = run(case, Facts(SECOND, first.values))
    assert history == wanted, case
    if case.is_divisible:
        assert batches == 1 + EVALUATIONS * BATCHES // 2, case


@pytest.mark.parametrize("seed", range(2 * len(KEEPING | LOGGING)))
def test_lightning_gets_the_results_of_one_process(seed, monkeypatch):
    simulate(monkeypatch)
    check(generate(seed, KEEPING | LOGGING, list(LOGGING)[:2]), with_lightning)


@pytest.mark.parametrize("seed", range(2 * len(KEEPING)))
def test_a_trainer_gets_the_results_of_one_process(seed, monkeypatch, tmp_path):
    simulate(monkeypatch)
    check(generate(seed, KEEPING, []), partial(with_trainer, tmp_path))


def test_workers_share_their_parts_only_if_they_have_the_same_precision(monkeypatch, tmp_path):
    simulate(monkeypatch)
    counts, count = counter()
    first = Facts(FIRST)
    list(evaluate_with_trainer(tmp_path, lambda *_: None, first))
    list(evaluate_with_trainer(tmp_path, lambda *_: count("32"), Facts(SECOND, first.values)))
    list(evaluate_with_trainer(tmp_path, lambda *_: count("bf16"), Facts(SECOND, first.values), "bf16"))
    assert counts == {"32": 1 + EVALUATIONS * BATCHES // 2, "bf16": 1 + EVALUATIONS * BATCHES}


def test_an_evaluation_stays_whole_without_room_for_a_copy_of_the_weights(monkeypatch, tmp_path):
    said = simulate(monkeypatch)
    monkeypatch.setattr("anabranch.engines.job_worker.evaluation.dataset.available_bytes", lambda: 30)
    facts = Facts(FIRST)
    list(evaluate_with_trainer(tmp_path, lambda *_: None, facts))
    assert facts.values == {}
    assert "main memory has too little room for a copy of the trained weights" in said[0]


def test_no_logits_outlive_their_batch(monkeypatch, tmp_path):
    simulate(monkeypatch)
    monkeypatch.setattr("anabranch.engines.job_worker.evaluation.costs.MAX_RESULT_BYTES", 0)
    monkeypatch.setattr("anabranch.engines.job_worker.evaluation.dataset.MAX_RESULT_BYTES", 0)
    earlier = []

    def in_forward(_, logits):
        assert not any(storage() is not None for storage in earlier)
        earlier.append(weakref.ref(logits.untyped_storage()))

    list(evaluate_with_trainer(tmp_path, in_forward, Facts(FIRST), batch_eval_metrics=True))
    assert len(earlier) == EVALUATIONS * BATCHES


def test_a_step_that_relies_on_an_earlier_batch_is_repeated_in_order(monkeypatch, tmp_path):
    said = simulate(monkeypatch)
    counts, count = counter()
    seen = weakref.ref(counts)

    def in_forward(numbers, _):
        if numbers[0] >= BATCH and numbers[0] - BATCH not in seen():
            raise LookupError("the batch before")
        count(numbers[0])

    wanted = list(evaluate_with_trainer(tmp_path, lambda *_: None, None))
    assert list(evaluate_with_trainer(tmp_path, in_forward, Facts(SECOND))) == wanted
    assert "a batch raised LookupError('the batch before') when it came out of its order" in said[0]


def test_predictions_that_go_to_an_open_file_are_all_there(monkeypatch, tmp_path):
    simulate(monkeypatch)
    with (tmp_path / "predictions").open("w") as file:
        list(evaluate_with_trainer(tmp_path, lambda numbers, _: print(numbers[0], file=file), Facts(SECOND)))
    written = [int(line) for line in (tmp_path / "predictions").read_text().split()]
    assert written == EVALUATIONS * list(range(0, BATCHES * BATCH, BATCH))


def test_the_script_stops_if_its_state_cannot_be_restored(monkeypatch, tmp_path):
    simulate(monkeypatch)
    adapted = torch.nn.Parameter(torch.zeros(3))

    def in_forward(numbers, _):
        if numbers[0]:
            adapted.add_(1)

    with pytest.raises(UsageError, match=r"adapted cannot be restored: .* job\.divide_evaluation=false"):
        list(evaluate_with_trainer(tmp_path, in_forward, Facts(FIRST)))


@pytest.mark.parametrize("clock", [time.time, time.monotonic, time.perf_counter])
def test_a_step_may_note_its_time_but_not_collect_times(clock):
    times = {"began": [0.0], "ended": 0.0, "total": 0.0}
    snapshot = SavedState({"the times": times})
    times["began"][0] = clock()
    times["ended"] = clock()
    assert not snapshot.change()
    times["total"] += 0.5
    assert snapshot.change()
    assert not snapshot.restore()
    times["began"].append(clock())
    assert snapshot.change()


def test_the_vocabulary_of_a_tokenizer_is_not_compared():
    tokenizer = transformers.ByT5Tokenizer()
    tokenizer.init_kwargs["merges"] = [["a", "b"] for _ in range(MAX_OBJECTS)]
    assert not SavedState({"the tokenizer": tokenizer}).obstacle
    assert "too many objects" in SavedState({"the merges": tokenizer.init_kwargs}).obstacle


def test_what_transformers_changes_in_its_own_objects_keeps_no_evaluation_whole(monkeypatch, tmp_path):
    said = simulate(monkeypatch)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1))

    def in_forward(numbers, _):
        model.enable_input_require_grads()  # TRL adds this hook again after each of its reference passes.
        model.generation_config.max_length = 3 + numbers[0]

    facts = Facts(FIRST)
    list(evaluate_with_trainer(tmp_path, in_forward, facts))
    assert not said
    assert any(", part " in key for key in facts.values)
