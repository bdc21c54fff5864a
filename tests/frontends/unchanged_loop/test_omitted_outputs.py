"""A record leaves out the logits that a script never reads. A script that reads them after all gets their values."""

import copy
import io
import weakref
from contextlib import ExitStack

import pytest
import torch
from torch import nn

from anabranch.frontends.unchanged_loop.evidence.output_reads import MIN_ELEMENTS
from tests.support.training.turn_taker import TURNS, Counted, TurnTaker

INPUTS = torch.arange(12.0).view(3, 4) / 12


class LanguageModel(Counted):
    def forward(self, inputs):
        hidden = super().forward(inputs)
        torch.rand(1)  # as dropout would
        return {"loss": hidden.square().mean(), "logits": hidden.repeat(1, MIN_ELEMENTS // 8)}


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def train(model):
    outputs = model(INPUTS)
    outputs["loss"].backward()
    return outputs


def examined(stack, body=train, layers=()):
    worker = TurnTaker(stack, LanguageModel(nn.Linear(4, 4), *layers))
    worker.run(lambda model: body(model) and None, TURNS)
    return worker


def recorded_bytes(worker):
    [call] = worker.repeater._calls.records.last.calls
    return call.bytes


def true_logits(worker):
    return worker.model[0](INPUTS).detach().repeat(1, MIN_ELEMENTS // 8)


def test_unread_logits_are_neither_recorded_nor_computed(stack):
    worker = examined(stack)
    calls = worker.model.calls
    losses = worker.run(lambda model: train(model)["loss"].item(), [1, 0, 0])
    assert losses == [losses[0]] * 3
    assert (recorded_bytes(worker), worker.model.calls) == (4, calls + 1)
    assert worker.evidence.obstacle is None


def reads_them(model):
    return train(model)["logits"].argmax(-1).tolist()


def gives_them_to_a_module(model, metric=nn.Softmax(-1)):  # noqa: B008
    return [metric(train(model)["logits"])]


@pytest.mark.parametrize("body", [reads_them, gives_them_to_a_module])
def test_logits_that_the_script_uses_are_recorded(stack, body):
    assert recorded_bytes(examined(stack, body)) > 4 * MIN_ELEMENTS


def test_a_model_that_learns_from_each_call_is_not_called_again(stack):
    assert recorded_bytes(examined(stack, layers=[nn.BatchNorm1d(4)])) > 4 * MIN_ELEMENTS


def through_a_file(logits):
    file = io.BytesIO()
    torch.save(logits, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


class Identity(torch.autograd.Function):
    @staticmethod
    def forward(ctx, logits):
        return logits.clone()


READERS = {
    "method": lambda logits: logits.detach(),
    "list": lambda logits: torch.cat([logits]),
    "keyword": lambda logits: torch.clone(input=logits),
    "numpy": lambda logits: torch.from_numpy(logits.data.numpy()),
    "inference": torch.inference_mode()(lambda logits: logits.clone()),
    "file": through_a_file,
    "copy": copy.copy,
    "module": nn.Hardtanh(-9, 9),
    "function": Identity.apply,
    "compiled": torch.compile(lambda logits: logits * 1, backend="eager"),
}


@pytest.mark.parametrize(
    "reader", [pytest.param(name, marks=[pytest.mark.slow] * (name == "compiled")) for name in READERS]
)
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # The compiler asks any input for it.
def test_a_late_read_gets_the_true_logits_and_later_records_keep_them(stack, reader):
    worker = examined(stack)
    [logits] = worker.run(lambda model: READERS[reader](train(model)["logits"]), [0])
    assert type(logits) is torch.Tensor
    assert torch.equal(logits, true_logits(worker))
    assert all(parameter.grad is None for parameter in worker.model.parameters())
    worker.run(train, [1])
    assert recorded_bytes(worker) > 4 * MIN_ELEMENTS
    assert worker.evidence.obstacle is None


def test_a_loss_that_begins_to_use_the_logits_is_that_of_the_real_batch(stack):
    def distill(model):
        outputs = model(INPUTS)
        loss = outputs["loss"] + outputs["logits"].abs().mean()
        loss.backward()
        return loss.item()

    worker = examined(stack)
    worker.run(train, [1])
    repeated, real = worker.run(distill, [0, 1])
    assert repeated == real


def test_a_read_after_the_job_has_the_calls_precision_and_draws_nothing():
    with ExitStack() as stack:
        worker = examined(stack, torch.autocast("cpu")(train))
        real, repeated = worker.run(torch.autocast("cpu")(train), [1, 0])
    state = torch.get_rng_state()
    assert torch.equal(repeated["logits"], real["logits"])
    assert torch.equal(torch.get_rng_state(), state)


def test_unread_logits_are_freed_with_the_scripts_variable(stack):
    [logits] = examined(stack).run(lambda model: weakref.ref(train(model)["logits"]), [0])
    assert logits() is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_a_transformers_model_has_a_small_record(stack, kind):
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"vocab_size": 4096, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = AutoConfig.for_model(kind, intermediate_size=8, bos_token_id=0, eos_token_id=0, **sizes)
    worker = TurnTaker(stack, AutoModelForCausalLM.from_config(config))
    tokens = torch.arange(48).view(3, 16)

    def body(model):
        outputs = model(input_ids=tokens, labels=tokens)
        outputs.loss.backward()
        return outputs

    worker.run(lambda model: body(model).loss.item(), TURNS)
    assert recorded_bytes(worker) < 10_000
    [outputs] = worker.run(body, [0])
    assert outputs.logits.abs().sum() > 0
    assert worker.evidence.obstacle is None
