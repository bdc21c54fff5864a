"""Batches are sliced only with evidence, and a slice never changes the script's checkpoints unnoticed."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.slicing.choice import SliceChoice
from anabranch.frontends.unchanged_loop.slicing.declaration import DeclarationVerdict
from anabranch.frontends.unchanged_loop.slicing.loss_terms import LossTerm, terms_of
from anabranch.frontends.unchanged_loop.slicing.saves import SaveHistory
from anabranch.frontends.unchanged_loop.slicing.slice_check import SliceCheck
from anabranch.frontends.unchanged_loop.slicing.slices import SliceLimits
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from tests.support.generated_loops.script import FusedLoss

MEAN, SUM, WEIGHTED, PENALTY = LossTerm.MEAN, LossTerm.SUM, LossTerm.WEIGHTED_MEAN, LossTerm.PENALTY
EXAMPLES = 10


@pytest.fixture
def batch():
    model = nn.Linear(4, 3)
    classes = torch.arange(EXAMPLES) % 3
    outputs = model(torch.randn(EXAMPLES, 4))
    each = functional.cross_entropy(outputs, classes, reduction="none")
    return SimpleNamespace(model=model, outputs=outputs, classes=classes, each=each, weights=torch.rand(3))


LOSSES = {
    "cross entropy": (lambda b: functional.cross_entropy(b.outputs, b.classes), {MEAN}),
    "accumulated and scaled": (lambda b: b.each.mean() / 4 / 2.0 * torch.tensor(1024.0), {MEAN}),
    "summed": (lambda b: functional.mse_loss(b.outputs, b.outputs * 2, reduction="sum"), {SUM}),
    "class weights": (lambda b: functional.cross_entropy(b.outputs, b.classes, b.weights), {WEIGHTED}),
    "summed class weights": (lambda b: functional.nll_loss(b.outputs, b.classes, b.weights, reduction="sum"), {SUM}),
    "class weights of pixels": (
        lambda b: functional.cross_entropy(b.outputs[..., None, None], b.classes[:, None, None], b.weights),
        {WEIGHTED},
    ),
    "class weights by hand": (
        lambda b: (b.each * b.weights[b.classes]).sum() / b.weights[b.classes].sum(),
        {WEIGHTED},
    ),
    "dice": (lambda b: 1 - (b.outputs * 2).sum() / b.outputs.square().sum(), {WEIGHTED}),
    "vae": (lambda b: b.each.mean() + 1e-3 * b.outputs.square().sum(), {MEAN, SUM}),
    "stacked": (lambda b: torch.stack([b.each.mean(), b.each.sum()]).sum(), {MEAN, SUM}),
    "mean by hand": (lambda b: b.each.mean() + b.each.sum() / EXAMPLES, {MEAN, LossTerm.DIVIDED_SUM}),
    "mean of tokens": (lambda b: b.each.sum() / (b.classes > 0).sum(), {LossTerm.DIVIDED_SUM}),
    "sum of means": (lambda b: b.outputs.mean(0).sum(), set()),
    "mean of a mean": (lambda b: b.each.mean().mean(), {MEAN}),
    "weight decay": (lambda b: b.each.mean() + sum(p.square().sum() for p in b.model.parameters()), {MEAN, PENALTY}),
}


@pytest.mark.parametrize("name", LOSSES)
def test_the_graph_shows_how_a_loss_combines_its_examples(batch, name):
    loss_of, expected = LOSSES[name]
    assert terms_of(loss_of(batch), EXAMPLES) == expected


@pytest.mark.slow
def test_a_compiled_loss_hides_its_terms(batch):
    outputs = batch.outputs.detach().requires_grad_()
    loss = torch.compile(lambda values: values.square().mean(), backend="aot_eager")(outputs)
    assert terms_of(loss / 2, EXAMPLES) == {LossTerm.COMPILED}


class LocalFacts(dict):
    agree = dict.setdefault
    known = dict.get


def train(check, loss):
    check.before_backward(TrackedBatch(EXAMPLES, EXAMPLES), BackwardPass([loss], loss.detach(), False), is_first=True)


@pytest.mark.parametrize(
    ("declared", "name", "allows_slices"),
    [
        ("mean", "weight decay", True),
        ("sum", "summed", True),
        ("sum", "weight decay", False),
        ("mean", "vae", False),
        ("mean", "mean by hand", False),
        ("mean", "mean of tokens", True),
        ("mean", "class weights", False),
    ],
)
def test_one_workers_doubt_keeps_the_batches_of_all_whole(batch, declared, name, allows_slices):
    facts = LocalFacts()
    checks = [SliceCheck(facts, batch.model, declared, is_known_tool=False) for _ in range(2)]
    train(checks[0], LOSSES[name][0](batch))
    for check in checks:
        check.exchange()
        assert check.allows_slices == allows_slices


def test_a_gradient_scaler_does_not_count_as_a_changing_divisor(batch):
    check = SliceCheck(LocalFacts(), batch.model, "mean", is_known_tool=False)
    for scale in (1024.0, 512.0):
        train(check, batch.each.sum() / EXAMPLES * torch.tensor(scale))
    assert check.allows_slices


@pytest.mark.parametrize(
    ("first", "second", "allows_slices"),
    [("CONFIRMED", "UNSURE", True), ("CONFIRMED", "NEITHER", False), (None, "UNSURE", False)],
)
def test_one_workers_confirmation_outweighs_the_noise_of_another_but_no_contradiction(
    batch, first, second, allows_slices
):
    facts = LocalFacts()
    checks = [SliceCheck(facts, batch.model, "mean", is_known_tool=False) for _ in range(2)]
    for check, verdict in zip(checks, (first, second), strict=True):
        check.exchange()
        check._loss_check.verdict = verdict and DeclarationVerdict[verdict]
        train(check, batch.each.mean())
        check.exchange()
    checks[0].exchange()
    assert [check.allows_slices for check in checks] == [allows_slices] * 2


MEANS_OF_TOKENS = {
    "ignored labels": lambda b, kept: functional.cross_entropy(b.outputs, b.classes.where(kept, -100)),
    "count in a tensor": lambda b, kept: (b.each * kept).sum() / kept.sum() / 4,
    "count in a number": lambda b, kept: (b.each * kept).sum() / kept.sum().item(),
    "reciprocal": lambda b, kept: (1 / kept.sum()) * (b.each * kept).sum(),
    "reciprocal in a number": lambda b, kept: (b.each * kept).sum() * (1 / kept.sum().item()),
    "divided first": lambda b, kept: (b.each * kept / kept.sum()).sum(),
    "weights": lambda b, kept: (b.each[:, None] * (kept / kept.sum())[:, None]).sum(1).sum(),
    "selected losses": lambda b, kept: b.each[kept].mean(),
    "selected outputs": lambda b, kept: functional.mse_loss(b.outputs[kept], b.outputs[kept] * 2),
}


@pytest.mark.parametrize("name", MEANS_OF_TOKENS)
def test_a_mean_over_tokens_is_sliced_only_while_their_number_is_constant(batch, name):
    check = SliceCheck(LocalFacts(), batch.model, "mean", is_known_tool=False)
    for tokens, allows_slices in ((7, True), (7, True), (4, False)):
        train(check, MEANS_OF_TOKENS[name](batch, torch.arange(EXAMPLES) < tokens))
        assert check.allows_slices == allows_slices


def test_a_fused_loss_hides_its_terms():
    loss = FusedLoss.apply(torch.zeros(EXAMPLES, 4, requires_grad=True), torch.zeros(EXAMPLES))
    assert terms_of(loss, EXAMPLES) == {LossTerm.COMPILED}


def test_a_reason_for_whole_steps_ends_the_slices_of_all_workers(batch):
    facts = LocalFacts()
    examination = SimpleNamespace(evidence=Evidence())
    for reason, is_allowed in (("", True), ("the script clips", False), ("", False)):
        check = SliceCheck(facts, batch.model, "mean", is_known_tool=True)
        choice = SliceChoice(SliceLimits(EXAMPLES, 1, 1), check, BatchTracker(), examination)
        choice.exchange(reason)
        assert choice.is_allowed == is_allowed


def test_class_weights_within_a_model_count_although_it_may_be_compiled(batch):
    model = nn.ModuleList([batch.model, nn.CrossEntropyLoss(batch.weights)])
    assert not SliceCheck(LocalFacts(), model, "mean", is_known_tool=False).allows_slices


def history_of(sizes, saves):
    """Each epoch has ten batches of 32, of which the script sees `sizes`. `saves` has the epochs of each file."""
    history = SaveHistory(0)
    for epoch, size in enumerate(sizes):
        for index in range(10):
            history.after_step(10 * epoch + index + 1, [TrackedBatch(32, size)])
        for name, epochs in saves.items():
            if epoch in epochs:
                history.note_save(name)
    return history.problem()


GROWING = [16, 16, 16, 30, 32, 32, 32, 32]


def test_saves_that_stop_when_the_slices_grow_are_named():
    assert "best.pt since batch 30" in history_of(GROWING, {"best.pt": [0, 1, 2], "last.pt": range(8)})
    assert "its model since batch 30" in history_of(GROWING, {None: [0, 1, 2]})


@pytest.mark.parametrize(
    ("sizes", "epochs"),
    [
        ([16] * 8, [0, 1, 2]),
        (GROWING, [0, 1, 2, 3, 4]),
        (GROWING, [0]),
        (GROWING, [2, 5]),
        (GROWING[::-1], [0, 1, 2]),
    ],
    ids=["steady slices", "later saves", "an earlier end", "a schedule", "shrinking slices"],
)
def test_other_saves_are_not(sizes, epochs):
    assert not history_of(sizes, {"best.pt": epochs})
