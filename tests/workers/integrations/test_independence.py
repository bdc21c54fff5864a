"""A trainer's micro-batch is divided only if its loss is a mean over independent examples."""

import random
from functools import partial

import datasets
import pytest
import pytorch_lightning as pl
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.nn import functional
from torch.utils.data import DataLoader

from anabranch.workers.integrations import huggingface_script, lightning_script
from anabranch.workers.integrations.independence import PAIRWISE, has_independent_examples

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
    "a weak interaction": (lambda out, _: out.square().mean() + 0.01 * out.var(0, correction=0).sum(), False),
    "sometimes mixed": (lambda out, _: (out + out.roll(1, 0) * (random.random() < 0.2)).square().mean(), False),
    "mixed in training": ("mixed", False),
}


def rows():
    return [{"inputs": torch.randn(4), "labels": number % 3} for number in range(16)]


def is_divisible(trainer):
    return has_independent_examples(
        trainer, trainer.get_train_dataloader(), partial(huggingface_script._loss, trainer)
    )


class Net(torch.nn.Module):
    def __init__(self, loss):
        super().__init__()
        self.layers, self.loss = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Dropout()), loss

    def forward(self, inputs, labels):
        out = functional.dropout(self.layers(inputs), 0.5, self.training)
        if self.loss == "mixed":
            return {"loss": (out + out.roll(1, 0) * self.training).square().mean()}
        return {"loss": self.loss(out, labels)}


@pytest.mark.parametrize("name", LOSSES)
def test_the_loss_is_tried_on_single_examples(name, tmp_path):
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


@WITH_TRL
@pytest.mark.parametrize(
    ("kind", "loss", "independent"), [("DPO", "sigmoid", True), ("DPO", "aot", False), ("KTO", "kto", False)]
)
def test_a_preference_loss_that_is_still_constant_is_divided_only_if_it_is_known(kind, loss, independent, tmp_path):
    trainer = preference_trainer(kind, tmp_path, loss_type=loss)
    assert is_divisible(trainer) == independent


@WITH_TRL
@pytest.mark.parametrize("loss", sorted(PAIRWISE))
def test_the_known_losses_are_means_once_the_model_differs_from_its_reference(loss, tmp_path, monkeypatch):
    monkeypatch.setattr("anabranch.workers.integrations.independence.PAIRWISE", frozenset())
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
        self.is_divisible = lightning_script.script_of(self.trainer, False).divisible()
        self.traces = self.steps, self.average.count_nonzero().item(), self.net.layers[1].training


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
