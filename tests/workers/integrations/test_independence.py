"""A Trainer's micro-batch is divided only if its loss is a mean over independent examples."""

from types import SimpleNamespace

import datasets
import pytest
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.nn import functional

from anabranch.errors import UsageError
from anabranch.workers.integrations.huggingface_script import _shares_generations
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
}


class Net(torch.nn.Module):
    def __init__(self, loss):
        super().__init__()
        self.layers, self.loss = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Dropout()), loss

    def forward(self, inputs, labels):
        return {"loss": self.loss(self.layers(inputs), labels)}


@pytest.mark.parametrize("name", LOSSES)
def test_the_loss_is_tried_on_single_examples(name, tmp_path):
    torch.manual_seed(0)
    model, (loss, independent) = Net(LOSSES[name][0]), LOSSES[name]
    data = [{"inputs": torch.randn(4), "labels": number % 3} for number in range(16)]
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to="none")
    trainer = transformers.Trainer(model, arguments, train_dataset=data)
    assert has_independent_examples(trainer, trainer.get_train_dataloader()) == independent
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
    assert has_independent_examples(trainer, trainer.get_train_dataloader()) == independent


@WITH_TRL
@pytest.mark.parametrize("loss", sorted(PAIRWISE))
def test_the_known_losses_are_means_once_the_model_differs_from_its_reference(loss, tmp_path, monkeypatch):
    monkeypatch.setattr("anabranch.workers.integrations.independence.PAIRWISE", frozenset())
    trainer = preference_trainer("DPO", tmp_path, 1, loss_type=loss, label_smoothing=0.1)
    assert has_independent_examples(trainer, trainer.get_train_dataloader())


def test_generations_stay_within_one_step():
    def arguments(accumulation):
        return SimpleNamespace(steps_per_generation=4, num_iterations=1, gradient_accumulation_steps=accumulation)

    assert _shares_generations(arguments(4))
    assert not _shares_generations(SimpleNamespace())
    with pytest.raises(UsageError, match="steps_per_generation"):
        _shares_generations(arguments(2))
