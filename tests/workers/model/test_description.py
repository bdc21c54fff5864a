"""What a model says of itself, for exports and for those who join it."""

from __future__ import annotations

import json
import logging
from enum import Enum
from types import SimpleNamespace

import torch

from anabranch.workers.model.description import described
from anabranch.workers.tasks.gpt import GPTTask


class Described(torch.nn.Module):
    """As transformers' models are."""

    def __init__(self, text="{}", name=""):
        super().__init__()
        self.config = SimpleNamespace(to_json_string=lambda: text, _name_or_path=name)


class Adapted(torch.nn.Module):
    """As PEFT wraps them."""

    def __init__(self, base, **adapters):
        super().__init__()
        self.base = base
        self.peft_config = {name: SimpleNamespace(to_dict=lambda it=it: it) for name, it in adapters.items()}

    def get_base_model(self):
        return self.base


class Kind(Enum):
    LORA = "LORA"


def test_a_model_is_described_as_its_libraries_write_it():
    model = Described(json.dumps({"layers": 2, "architectures": ["Other"]}), "owner/name")
    architecture = {"layers": 2, "architectures": ["Described"]}
    assert described(torch.nn.Linear(1, 1)) == {}
    assert described(Described()) == {"architecture": {"architectures": ["Described"]}}
    assert described(model) == {"architecture": architecture, "name": "owner/name"}
    config = {"r": 4, "target_modules": {"v_proj", "q_proj"}, "peft_type": Kind.LORA}
    assert described(Adapted(model, default=config)) == {
        "architecture": architecture,
        "name": "owner/name",
        "adapters": {"default": {"r": 4, "target_modules": ["q_proj", "v_proj"], "peft_type": "Kind.LORA"}},
    }


def test_a_model_that_cannot_describe_itself_trains_all_the_same(caplog):
    caplog.set_level(logging.INFO, "anabranch.worker")
    assert described(Described("no JSON")) == {}
    [line] = caplog.messages
    assert line.startswith("cannot read the model's config (")
    assert line.endswith("): `anabranch export` will need --config")


def test_trained_embeddings_are_listed_whatever_their_names():
    model = torch.nn.ModuleDict(
        {
            "head": torch.nn.Linear(4, 8),
            "tied": torch.nn.Embedding(8, 4),
            "users": torch.nn.EmbeddingBag(8, 4),
            "frozen": torch.nn.Embedding(8, 4).requires_grad_(False),
        }
    )
    model.tied.weight = model.head.weight
    assert described(torch.nn.DataParallel(model)) == {"embeddings": ["head.weight", "users.weight"]}


def test_the_gpt_task_reports_that_it_trains_from_scratch():
    assert described(GPTTask({"layers": 1}).build_model())["from_scratch"] is True
