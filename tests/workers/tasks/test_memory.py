"""The `hf` task's memory options change what a step needs, but not what it computes."""

import sys

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.frontends.task_runner.member_options import another_task
from anabranch.spec import parse_spec
from anabranch.workers.data.conversations import Conversations
from anabranch.workers.model.precision import LossScale, compute_dtype
from anabranch.workers.tasks.gradients import compute_gradients, micro_batches
from anabranch.workers.tasks.hf import HFTask
from tests.support.training.tiny_llama import save_llama

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")

ITEMS = [(np.arange(length), np.where(np.arange(length) < 2, -100, length)) for length in (3, 12, 5)]
BATCH = Conversations(ITEMS).batch(np.arange(3), 0)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_llama(tmp_path_factory.mktemp("model"))


def step(folder, **options):
    """Return the loss, the gradients and the number of forward passes through a layer."""
    task, passes = HFTask({"model": str(folder), "lora": True, **options}), []
    model = task.build_model().train()
    torch.manual_seed(0)
    trained = [torch.nn.init.normal_(p, std=0.02) for p in model.parameters() if p.requires_grad]
    assert {parameter.dtype for parameter in trained} == {torch.float32}
    assert getattr(model, "is_quantized", False) == options.get("load_in_4bit", False)
    with torch.no_grad():
        evaluated = task.loss(model, BATCH)
    model.get_decoder().layers[0].mlp.register_forward_pre_hook(lambda *_: passes.append(1))
    loss = compute_gradients(task, model, BATCH)
    assert loss.item() == pytest.approx(evaluated.item(), rel=1e-3)
    return loss.item(), torch.cat([parameter.grad.flatten() for parameter in trained]), len(passes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "passes", "error"),
    [
        ({"micro_batch_tokens": 1}, 3, 1e-5),
        ({"micro_batch_tokens": 24, "gradient_checkpointing": True}, 4, 1e-5),
        ({"dtype": "bfloat16"}, 1, 0.03),
        ({"dtype": "float16"}, None, 0.005),
        ({"load_in_4bit": True, "gradient_checkpointing": True}, 2, 0.4),
    ],
)
def test_gradients_match_those_of_one_float32_pass(folder, options, passes, error):
    (loss, gradients, once), (other_loss, others, counted) = step(folder), step(folder, **options)
    assert (once, counted) == (1, passes or counted)
    assert other_loss == pytest.approx(loss, rel=error)
    assert (others - gradients).norm() <= error * gradients.norm()


def test_checkpointing_replays_dropout_on_an_apple_gpu(folder, monkeypatch):
    """The weights stay on the CPU, and dropout draws from a generator that only `torch.mps` reaches."""
    generator, enable = torch.Generator(), HFTask._enable_checkpointing
    monkeypatch.setattr(torch.mps, "get_rng_state", generator.get_state)
    monkeypatch.setattr(torch.mps, "set_rng_state", generator.set_state)
    monkeypatch.setattr(
        HFTask, "_enable_checkpointing", lambda task, model, _: enable(task, model, torch.device("mps"))
    )
    monkeypatch.setattr(
        torch.nn.Dropout, "forward", lambda _, x: x * (torch.rand(x.shape, generator=generator) < 0.5)
    )

    def gradients(**options):
        task = HFTask({"model": str(folder), "lora": True, "lora_dropout": 0.5, **options})
        model = task.build_model().train()
        torch.manual_seed(0), generator.manual_seed(1)
        trained = [torch.nn.init.normal_(p, std=0.02) for p in model.parameters() if p.requires_grad]
        compute_gradients(task, model, BATCH)
        return torch.cat([parameter.grad.flatten() for parameter in trained]), generator.get_state()

    torch.testing.assert_close(gradients(), gradients(gradient_checkpointing=False))


def test_micro_batches_drop_padding():
    assert [(*part.inputs.shape, part.tokens) for part in micro_batches(BATCH, 24)] == [(2, 12, 11), (1, 5, 3)]


def test_precision_follows_the_device(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: [(7, 5), (8, 6)][device.index])
    chosen = [compute_dtype.__wrapped__("auto", torch.device(name)) for name in ("cpu", "cuda:0", "cuda:1")]
    assert chosen == [torch.float32, torch.float16, torch.bfloat16]


@pytest.mark.parametrize("slope", [1e-9, 100.0, float("inf")])
def test_float16_gradients_neither_vanish_nor_overflow_silently(slope, caplog):
    model = torch.nn.Linear(1, 1, bias=False)

    def scaled(factor):
        loss = model.weight.half().float().sum() * slope
        (loss * factor).backward()
        return loss

    LossScale().backward(model, scaled)
    assert model.weight.grad.item() == pytest.approx(slope, rel=1e-3)
    assert ("--dtype float32" in caplog.text) == (slope == float("inf"))


def test_four_bits_name_their_library(folder, monkeypatch):
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(UsageError, match="pip install bitsandbytes"):
        step(folder, load_in_4bit=True)


def test_a_worker_with_its_own_memory_flags_may_start_the_run(nobody, monkeypatch):
    given = []
    monkeypatch.setattr("anabranch.cli.workers.call_on_signals", lambda ask: None)
    monkeypatch.setattr(
        "anabranch.frontends.task_runner.run.run_worker", lambda url, options, _: given.append(options)
    )
    flags = ["--4bit", "--dtype=float16", "--no-gradient-checkpointing", "--micro-batch-tokens=9"]
    assert CliRunner().invoke(app, ["worker", nobody, *flags]).exit_code == 0
    wanted = {"load_in_4bit": True, "dtype": "float16", "gradient_checkpointing": False, "micro_batch_tokens": 9}
    assert given[0].task_options == wanted
    assert another_task(parse_spec({"task": {"name": "hf"}}), given[0]) is None
