"""Text from a model while it trains."""

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.workers.export.sample import _adapters_of, continue_text
from anabranch.workers.tasks.base import continued


def test_a_model_writes_without_dropout_and_trains_on():
    class Task:
        def sample(self, model, *_):
            return "trains" if model.training else "writes"

    model = torch.nn.Dropout().train()
    assert continue_text(Task(), model, "", 1) == "writes"
    assert model.training


def test_a_task_that_writes_nothing_is_told_how():
    with pytest.raises(UsageError, match=r"^object cannot be sampled: give it a method `sample\(model, prompt, "):
        continue_text(object(), torch.nn.Dropout(), "", 1)


@pytest.mark.parametrize(
    ("kept", "options"),
    [
        (None, {}),
        ({}, {}),
        ({"default": "text"}, {}),
        ({"default": {"r": 4, "lora_alpha": 8, "bias": "none"}}, {"lora": True, "lora_r": 4, "lora_alpha": 8}),
        ({"default": {"r": True, "lora_alpha": 8}}, {"lora": True, "lora_alpha": 8}),
    ],
)
def test_adapters_are_made_as_the_run_kept_them(kept, options):
    assert _adapters_of(kept) == options


def test_without_temperature_the_likeliest_token_comes_next():
    def counting(text):
        return torch.nn.functional.one_hot(torch.tensor(text[-1] + 1), 10).float()

    assert continued(counting, [2, 3], 4, temperature=0.0, seed=0) == [4, 5, 6, 7]
