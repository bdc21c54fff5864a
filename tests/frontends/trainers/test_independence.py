"""A trainer's micro-batch is divided only if its loss is a mean over independent examples."""

import random
from functools import partial

import datasets
import numpy as np
import pytest
import pytorch_lightning as pl
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.nn import functional
from torch.utils.data import DataLoader

from anabranch.engines.splitting import choose_splitting
from anabranch.frontends.huggingface import script as huggingface_script
from anabranch.frontends.lightning import script as lightning_script
from anabranch.frontends.trainers.independence import PAIRWISE, trainer_independence
from anabranch.workers.sampling.order import BatchOrder
from anabranch.workers.sampling.sources import DatasetSource
from tests.support.training.loss_checks import checks_of, first_refusal

WITH_TRL = pytest.mark.filterwarnings("ignore")  # of other projects
LOSSES = {
    "mean": (lambda out, labels: functional.cross_entropy(out, labels), True),
    "sum": (lambda out, labels: functional.cross_entropy(out, labels, reduction="sum"), False),
    "in-batch negatives": (lambda out, _: functional.cross_entropy(out @ out.T, torch.arange(len(out))), False),
    "variance": (lambda out, _: out.var(0, correction=0).sum() + out.square().mean(), False),
    "constant at the start": (lambda out, _: (out - out.detach()).mean(0).sum().sigmoid(), False),
    "behind a large constant": (lambda out, _: 1000 + out.mean(0).square().sum(), False),
    "mean and a large constant": (lambda out, _: 1000 + out.square().mean(), True),
    "needs pairs": (lambda out, _: (out[0] - out[1]).square().sum(), False),
    "needs four examples": (lambda out, _: out[3].square().sum(), False),
    "squeezed": (lambda out, _: out.squeeze().square().sum(1).mean(), True),
    "a weak interaction": (lambda out, _: out.square().mean() + 0.01 * out.var(0, correction=0).sum(), False),
    "sometimes mixed": (lambda out, _: (out + out.roll(1, 0) * (random.random() < 0.2)).square().mean(), False),
    "equal class weights": (lambda out, labels: functional.cross_entropy(out, labels, torch.ones(3)), True),
    "the weight of a class that no example has": (
        lambda out, labels: functional.cross_entropy(out, labels % 2, torch.tensor([1.0, 1.0, 9.0])),
        False,
    ),
    "variational": (lambda out, _: torch.distributions.Normal(out, out.exp()).rsample().square().mean(), True),
    "diffusion": (lambda out, _: denoising(out), True),
    "gumbel softmax": (lambda out, _: (functional.gumbel_softmax(out) * out).mean(), True),
    "a random mask": (lambda out, _: (out * torch.bernoulli(torch.full_like(out, 0.5)) + out).square().mean(), True),
    "noise from numpy": (lambda out, _: (out + torch.tensor(np.random.randn(*out.shape))).square().mean(), False),
    "mixed by a permutation": (lambda out, _: (out + out[torch.randperm(len(out))]).square().mean(), False),
    "mixed by sorted noise": (lambda out, _: (out + out[torch.rand(len(out)).argsort()]).square().mean(), False),
    "sampled negatives": (
        lambda out, _: (out - out[torch.randint(len(out), (len(out),))] / 2).square().mean(),
        False,
    ),
    "rarely mixed": (lambda out, _: (out + out.roll(1, 0) * (torch.rand(()) < 0.05)).square().mean(), False),
    "mixed in training": ("mixed", False),
}


def denoising(out):
    noise = torch.randn_like(out)
    level = torch.randint(1, 1000, (len(out), 1)) / 1000
    return (out * (1 - level) + noise * level - noise).square().mean()


def rows():
    return [{"inputs": torch.randn(4), "labels": number % 3} for number in range(16)]


def refusal(trainer):
    loader = trainer.get_train_dataloader()
    return first_refusal(trainer_independence(trainer, loader, partial(huggingface_script._loss, trainer)))


def is_divisible(trainer):
    return not refusal(trainer)


class Net(torch.nn.Module):
    def __init__(self, loss):
        super().__init__()
        self.layers, self.loss = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Dropout()), loss

    def forward(self, inputs, labels):
        out = functional.dropout(self.layers(inputs), 0.5, self.training)
        if self.loss == "mixed":
            return {"loss": (out + out.roll(1, 0) * self.training).square().mean()}
        return {"loss": self.loss(out, labels)}


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", LOSSES)
def test_a_batch_is_compared_with_its_parts(name, tmp_path):
    torch.manual_seed(0)
    model, (loss, independent) = Net(LOSSES[name][0]), LOSSES[name]
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to="none")
    trainer = transformers.Trainer(model, arguments, train_dataset=rows())
    assert is_divisible(trainer) == independent
    assert model.training
    assert model.loss is loss


def preference_trainer(kind, folder, reference_seed=0, **options):
    import trl

    def llama(seed):
        torch.manual_seed(seed)
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, initializer_range=0.3, **sizes))

    words = Tokenizer(models.WordLevel({f"w{n}": n for n in range(16)}, "w2"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w0", eos_token="w1")
    rows = [{"prompt": f"w{n} ", "chosen": f"w{n + 1} ", "rejected": f"w{n + 3} w3 "} for n in range(3, 11)]
    if kind == "KTO":
        rows = [{"prompt": row["prompt"], "completion": row["chosen"], "label": n < 4} for n, row in enumerate(rows)]
    arguments = getattr(trl, f"{kind}Config")(str(folder), use_cpu=True, bf16=False, report_to="none", **options)
    data = {"train_dataset": datasets.Dataset.from_list(rows), "processing_class": tokenizer}
    return getattr(trl, f"{kind}Trainer")(llama(0), llama(reference_seed), args=arguments, **data)


@pytest.mark.slow
@WITH_TRL
@pytest.mark.parametrize(
    ("kind", "loss", "independent"), [("DPO", "sigmoid", True), ("DPO", "aot", False), ("KTO", "kto", False)]
)
def test_a_preference_loss_that_is_still_constant_is_divided_only_if_it_is_known(kind, loss, independent, tmp_path):
    trainer = preference_trainer(kind, tmp_path, loss_type=loss)
    assert is_divisible(trainer) == independent


@pytest.mark.release
@WITH_TRL
@pytest.mark.parametrize("loss", sorted(PAIRWISE))
def test_the_known_losses_are_means_once_the_model_differs_from_its_reference(loss, tmp_path, monkeypatch):
    monkeypatch.setattr("anabranch.frontends.trainers.independence.PAIRWISE", frozenset())
    trainer = preference_trainer("DPO", tmp_path, 1, loss_type=loss, label_smoothing=0.1)
    assert is_divisible(trainer)


class Module(pl.LightningModule):
    def __init__(self, loss):
        super().__init__()
        self.net, self.steps = Net(loss), 0
        self.register_buffer("average", torch.zeros(4))

    def training_step(self, batch, index):
        self.steps += 1
        self.average += batch["inputs"].mean(0)
        self.log("loss", loss := self.net(**batch)["loss"])
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def on_train_start(self):
        self.is_divisible = not first_refusal(lightning_script.script_of(self.trainer, False).divisible)
        self.traces = self.steps, self.average.count_nonzero().item(), self.net.layers[1].training


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", LOSSES)
def test_a_lightning_loss_is_tried_without_a_trace(name):
    torch.manual_seed(0)
    module, loader = Module(LOSSES[name][0]), DataLoader(rows(), 8)
    pl.Trainer(max_steps=1, barebones=True).fit(module, loader)
    assert (module.is_divisible, module.traces) == (LOSSES[name][1], (0, 0, True))


def test_the_trial_needs_no_more_memory_than_a_micro_batch(tmp_path):
    model = Net(LOSSES["mean"][0])
    arguments = transformers.TrainingArguments(str(tmp_path), per_device_train_batch_size=2, use_cpu=True)
    model.layers[0].register_forward_pre_hook(lambda _, given: None if len(given[0]) <= 2 else 1 / 0)
    assert is_divisible(transformers.Trainer(model, arguments, train_dataset=rows()))


def test_a_loss_that_writes_a_log_is_not_tried(tmp_path):
    log = tmp_path / "log"
    model = Net(lambda out, labels: log.write_text("a step") and functional.cross_entropy(out, labels))
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
    assert not is_divisible(transformers.Trainer(model, arguments, train_dataset=rows()))
    assert not log.exists() or not log.read_text()


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("sum", "is a sum over the examples"),
        ("in-batch negatives", "is not a mean over independent examples: 4 examples have a loss of"),
        ("the weight of a class that no example has", "class weights"),
        ("constant at the start", "is still the same for all examples"),
        ("noise from numpy", "the loss's own random numbers"),
        ("needs four examples", "on a batch of 2 raised IndexError"),
    ],
)
def test_a_refusal_gives_its_reason(name, reason, tmp_path):
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
    assert reason in refusal(transformers.Trainer(Net(LOSSES[name][0]), arguments, train_dataset=rows()))


@pytest.mark.parametrize(("name", "least"), [("mean", 1), ("squeezed", 2), ("sum", 8)])
def test_no_part_is_smaller_than_the_loss_allows(name, least, tmp_path):
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
    trainer = transformers.Trainer(Net(LOSSES[name][0]), arguments, train_dataset=rows())
    trial = trainer_independence(trainer, trainer.get_train_dataloader(), partial(huggingface_script._loss, trainer))
    source = DatasetSource(trial.loader, BatchOrder(trial.loader, 1), 0, 1, None)
    assert choose_splitting(source, 8, trainer.model, "auto", checks_of(trial), whole_steps=False).least == least


def test_an_interaction_that_needs_a_whole_batch_is_found(tmp_path):
    def hard_examples(out, labels):
        losses = functional.cross_entropy(out, labels, reduction="none")
        return losses.topk(min(6, len(losses))).values.mean()

    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
    assert "8 examples have a loss" in refusal(
        transformers.Trainer(Net(hard_examples), arguments, train_dataset=rows())
    )


def test_a_trainer_with_its_own_training_step_is_not_divided(tmp_path):
    class Adversarial(transformers.Trainer):
        def training_step(self, *given, **named):
            return super().training_step(*given, **named)

    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
    assert "training_step" in refusal(Adversarial(Net(LOSSES["mean"][0]), arguments, train_dataset=rows()))


def test_a_standard_model_is_tried_if_the_script_has_replaced_its_criterion(tmp_path):
    config = transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1, initializer_range=0.5)
    model = transformers.GPT2LMHeadModel(config)
    data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(8, (16, 5))]
    trainer = transformers.Trainer(model, transformers.TrainingArguments(str(tmp_path), use_cpu=True), None, data)
    assert trainer_independence(trainer, trainer.get_train_dataloader(), None) is True
    model.loss_function = lambda logits, labels, **_: logits.square().sum()
    assert "is a sum" in refusal(trainer)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_a_dataset_that_forms_its_own_batches_is_tried():
    class Table(torch.utils.data.Dataset):
        inputs = torch.randn(16, 4)

        def __len__(self):
            return 16

        def __getitem__(self, numbers):
            return {"inputs": self.inputs[numbers], "labels": torch.tensor(numbers) % 3}

    batches = torch.utils.data.BatchSampler(torch.utils.data.RandomSampler(range(16)), 8, drop_last=False)
    module = Module(LOSSES["variational"][0])
    pl.Trainer(max_steps=1, barebones=True).fit(module, DataLoader(Table(), None, sampler=batches))
    assert module.is_divisible


def test_a_trial_leaves_no_hidden_state_in_a_recurrent_model(tmp_path):
    class Recurrent(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.GRU(4, 4)
            self.hidden = None

        def forward(self, inputs, labels):
            out, self.hidden = self.layer(inputs[None], self.hidden)
            return {"loss": out.square().mean()}

    model = Recurrent()
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
    assert "recurrent state in `hidden`" in refusal(transformers.Trainer(model, arguments, train_dataset=rows()))
    assert model.hidden is None
