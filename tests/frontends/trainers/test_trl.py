"""TRL's trainers on a real worker that the run gives only a part of each step.

`comparison/test_oldest_trainers.py` runs this file with the oldest TRL too.
"""

import asyncio
import logging
import os
from types import SimpleNamespace
from unittest import mock

import datasets
import peft
import pytest
import torch
import transformers
import trl
from tokenizers import Tokenizer, models, pre_tokenizers

from anabranch.errors import UsageError
from anabranch.frontends.huggingface import callback, script
from anabranch.frontends.huggingface.trl_generation import check_trainer
from anabranch.workers.member.steps.step_sizes import StepSizes
from tests.support.harness import bench
from tests.support.training.sessions import spec_of

pytestmark = pytest.mark.filterwarnings("ignore")  # of other projects
NEW_TRL = pytest.mark.skipif(trl.__version__.startswith("0."), reason="this TRL lacks the feature")
DIVIDE = "anabranch.orchestrator.core.job.division.divide"
GROUP, PROMPTS = 4, 4  # completions of a prompt, and prompts of a generation


@pytest.fixture(autouse=True)
def _own_environment():
    """Older releases of transformers pass their precision to Accelerate in it."""
    with mock.patch.dict(os.environ):
        yield


def llama():
    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, eos_token_id=1, **sizes))
    for parameter in model.parameters():  # A worker gets the run's weights in 16 bits.
        parameter.data = parameter.data.bfloat16().float()
    return model


def tokenizer():
    words = Tokenizer(models.WordLevel({f"w{n}": n for n in range(16)}, "w2"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w1")


def answers(input_ids, **_):
    """Each prompt always gets the same completions, whose lengths depend on it."""
    rows = []
    for row, (word, *_) in enumerate(input_ids.tolist()):
        tokens = [3 + (word + row % GROUP * place) % 13 for place in range(1, 2 * (word - 2))]
        rows.append([*tokens, 1, *[0] * (8 - len(tokens))])
    return torch.cat([input_ids, torch.tensor(rows)], dim=1)


def train(url, folder, kind="GRPO", subclass=lambda base: base, **settings):
    """The weights stay as they are, so every generation has the same gradient."""
    model, seen = llama(), SimpleNamespace(gradients=[], generations=[])
    model.generate = answers

    def reward(completions, number, **_):
        seen.generations.append(number)
        return [float(sum(map(ord, text)) % 7) for text in completions]

    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    optimizer.register_step_pre_hook(lambda *_: seen.gradients.append(model.lm_head.weight.grad.clone()))
    usual = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 4, "num_train_epochs": 1, "beta": 0}
    arguments = getattr(trl, f"{kind}Config")(
        str(folder),
        num_generations=GROUP,
        max_completion_length=9,
        shuffle_dataset=False,
        max_grad_norm=0,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **usual | settings,
    )
    prompts = datasets.Dataset.from_list([{"prompt": f"w{3 + n % PROMPTS}", "number": n} for n in range(16)])
    trainer = subclass(getattr(trl, f"{kind}Trainer"))(
        model,
        reward,
        arguments,
        prompts,
        processing_class=tokenizer(),
        optimizers=(optimizer, None),
        callbacks=[callback.AnabranchCallback(url, share_job=True)] if url else [],
    )
    trainer.train()
    seen.step = trainer.state.global_step
    return seen


@pytest.fixture
def in_job(run_url, run_name, monkeypatch):
    monkeypatch.setattr(StepSizes, "_due_trial", lambda *_: None)

    async def call(work, part, **job):
        if part:  # or the least that the worker can train
            monkeypatch.setattr(DIVIDE, lambda _, fleet, __: {n: max(part, one.least) for n, one in fleet.items()})
        async with bench(run_url, spec_of(run_name, job={"exact_epochs": True, **job})) as run:
            return await asyncio.to_thread(work, run.url)

    return call


def rows_of(generations):
    return sorted(number for generation in generations for number in generation)


@pytest.mark.parametrize(
    ("settings", "reuse"),
    [
        pytest.param({}, 1, id="defaults"),
        pytest.param({"loss_type": "grpo", "per_device_train_batch_size": 16, "gradient_accumulation_steps": 1}, 1),
        pytest.param({"loss_type": "dr_grpo", "steps_per_generation": 2}, 1, id="two generations in a step"),
        pytest.param({"loss_type": "grpo", "num_iterations": 2}, 2, id="two passes"),
        pytest.param({"gradient_accumulation_steps": 2, "steps_per_generation": 4}, 2, marks=NEW_TRL, id="two steps"),
        pytest.param({"kind": "RLOO"}, 1, marks=NEW_TRL, id="RLOO"),
    ],
)
async def test_the_parts_of_a_generation_have_the_gradient_of_the_whole(in_job, tmp_path, settings, reuse):
    if trl.__version__.startswith("0."):  # Its default loss depends on how the rows are shuffled.
        settings = {"loss_type": "grpo"} | settings
    alone, shared = train(None, tmp_path, **settings), await in_job(lambda url: train(url, tmp_path, **settings), 1)
    assert {len(generation) for generation in shared.generations} == {GROUP}
    assert rows_of(shared.generations) == rows_of(alone.generations)
    assert (shared.step, len(shared.gradients)) == (alone.step, PROMPTS * len(alone.gradients))
    ours, whole = (
        torch.stack(one.gradients[-count:]).mean(0) for one, count in ((shared, 4 * reuse), (alone, reuse))
    )
    assert whole.norm() > 1e-3
    torch.testing.assert_close(ours, whole, rtol=1e-3, atol=1e-5)


async def test_one_worker_makes_the_steps_of_the_script_although_the_last_generation_is_cut_short(in_job, tmp_path):
    settings = {"loss_type": "grpo", "num_iterations": 2, "max_steps": 7}
    alone, shared = train(None, tmp_path, **settings), await in_job(lambda url: train(url, tmp_path, **settings), 0)
    assert (shared.step, shared.generations) == (7, alone.generations)
    torch.testing.assert_close(shared.gradients, alone.gradients, rtol=1e-3, atol=1e-5)


def with_own_loss(base):
    class Own(base):
        def compute_loss(self, *args, **named):
            return super().compute_loss(*args, **named)

    return Own


@NEW_TRL
@pytest.mark.parametrize(
    ("settings", "job", "rows"),
    [
        ({"scale_rewards": "batch"}, {}, 16),
        ({"kind": "RLOO", "normalize_advantages": True}, {}, 16),
        ({"loss_type": "bnpo", "per_device_train_batch_size": 8, "gradient_accumulation_steps": 2}, {}, 8),
        ({}, {"micro_batch": "keep"}, 16),
        ({"subclass": with_own_loss}, {}, 16),
        ({"subclass": with_own_loss}, {"micro_batch": "divide"}, 4),
    ],
)
async def test_prompts_stay_together_where_they_may_interact(in_job, tmp_path, settings, job, rows):
    shared = await in_job(lambda url: train(url, tmp_path, **settings), 1, **job)
    assert {len(generation) for generation in shared.generations} == {rows}


async def test_a_job_that_an_earlier_release_has_declared_keeps_its_whole_steps(in_job, tmp_path):
    class LeaveError(Exception):
        pass

    def leaving(base):
        return type("Leaving", (base,), {"_prepare_inputs": lambda *_: (_ for _ in ()).throw(LeaveError)})

    def resume(url):
        with pytest.raises(LeaveError), mock.patch.object(script, "groups_of", return_value=None):
            train(url, tmp_path, subclass=leaving)
        return train(url, tmp_path)

    assert [len(generation) for generation in (await in_job(resume, 0)).generations] == [16] * 4


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"steps_per_generation": 6}, "= 6: it must divide gradient_accumulation_steps = 4, or be a multiple"),
        ({"num_iterations": 2, "subclass": with_own_loss}, "2 optimizer steps train on each generation"),
    ],
)
async def test_a_reuse_that_workers_cannot_follow_is_refused(in_job, tmp_path, settings, words):
    def refused(url):
        with pytest.raises(UsageError, match=words):
            train(url, tmp_path, **settings)

    await in_job(refused, 1)


@NEW_TRL
def test_completions_from_elsewhere_are_refused():
    def with_server(url=None, host="0.0.0.0"):
        arguments = {"use_vllm": True, "vllm_mode": "server", "vllm_server_base_url": url, "vllm_server_host": host}
        return SimpleNamespace(args=SimpleNamespace(**arguments))

    check_trainer(with_server())
    check_trainer(with_server("http://localhost:8000", "gpu1"))
    for trainer in (with_server("http://me:secret@gpu1:8000"), with_server(host="gpu1")):
        with pytest.raises(UsageError, match=r"^the vLLM server gpu1 would .* \"colocate\""):
            check_trainer(trainer)
    with pytest.raises(UsageError, match=r"AsyncGRPOTrainer cannot share a job, .*: use GRPOTrainer"):
        check_trainer(object.__new__(trl.AsyncGRPOTrainer))


@pytest.mark.slow
async def test_qlora_learns_as_alone_and_gets_no_warning(in_job, tmp_path, caplog):
    llama().save_pretrained(tmp_path / "base")
    rows = datasets.Dataset.from_list([{"text": f"w{3 + n % 4} w{7 + n % 4} w12 w13"} for n in range(64)])

    def loss_after(url):
        four_bits = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        base = transformers.AutoModelForCausalLM.from_pretrained(
            tmp_path / "base", quantization_config=four_bits, dtype=torch.bfloat16
        )
        arguments = trl.SFTConfig(
            str(tmp_path),
            per_device_train_batch_size=8,
            learning_rate=1e-2,
            num_train_epochs=2,
            use_cpu=True,
            bf16=True,
            gradient_checkpointing=False,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        torch.manual_seed(0)
        trainer = trl.SFTTrainer(
            base,
            arguments,
            train_dataset=rows,
            processing_class=tokenizer(),
            peft_config=peft.LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"),
            callbacks=[callback.AnabranchCallback(url, share_job=True)] if url else [],
        )
        trainer.train()
        assert "Params4bit" in {type(one).__name__ for one in trainer.model.parameters()}
        return trainer.evaluate(trainer.train_dataset)["eval_loss"]

    alone = loss_after(None)
    assert alone < 2.3, "it begins at 2.8"
    assert await in_job(loss_after, 4) == pytest.approx(alone, rel=0.05)
    assert not [one for one in caplog.records if one.name.startswith("anabranch") and one.levelno >= logging.WARNING]
