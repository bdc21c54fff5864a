"""Which frozen and outside parameters a new run synchronizes, and how later members follow it."""

import copy

import peft
import pytest
import torch
import transformers as hf
from torch import nn

from anabranch.errors import UsageError
from anabranch.spec import RunSpec
from anabranch.workers.model import selection as module
from anabranch.workers.model.description import full_description
from anabranch.workers.model.selection import ALSO_SYNC_VARIABLE, follow, report, select
from anabranch.workers.model.tensors import buffers_of, layout_of

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


def transfer():
    return nn.ModuleDict({"backbone": nn.Linear(4, 4).requires_grad_(False), "head": nn.Linear(4, 2)})


def follows(selection, first):
    layout = layout_of(RunSpec(), first, {})
    follow(selection, layout, full_description(first))
    report(selection)
    return layout_of(RunSpec(), selection, {}) == layout


def test_only_the_frozen_tensors_that_a_base_model_lacks_are_shared(tmp_path):
    config = hf.BertConfig(vocab_size=9, hidden_size=4, num_hidden_layers=1, num_attention_heads=1)
    hf.BertForMaskedLM(config).save_pretrained(tmp_path)
    base = hf.BertForSequenceClassification.from_pretrained(tmp_path)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS"))
    model.add_adapter("reference", peft.LoraConfig())
    assert set(select(model).extra) == {f"base_model.model.bert.pooler.dense.{name}" for name in ("weight", "bias")}


def test_small_frozen_modules_are_shared_but_not_large_ones_masks_or_copies(monkeypatch):
    monkeypatch.setattr(module, "MAX_SHARED", 60)
    model = transfer()
    model["large"], model["target"] = nn.Linear(8, 8), copy.deepcopy(model.head)
    model.mask = nn.Parameter(torch.tensor([0, -torch.inf]))
    for frozen in (model.large, model.target, model.mask):
        frozen.requires_grad_(False)
    assert set(select(model).extra) == {"backbone.weight", "backbone.bias"}


@pytest.mark.parametrize("given", ["module", "pattern", "environment"])
def test_a_script_declares_the_layers_that_it_will_unfreeze(monkeypatch, given):
    model = transfer()
    monkeypatch.setenv(ALSO_SYNC_VARIABLE, "back*, head" if given == "environment" else "")
    also_sync = {"module": model.backbone, "pattern": ["backbone"], "environment": None}[given]
    assert set(select(model, also_sync=also_sync, shares=False).extra) == {"backbone.weight", "backbone.bias"}
    with pytest.raises(UsageError, match="'neck' matches no parameter of the model"):
        select(model, also_sync="neck")


def test_master_weights_are_not_outside_parameters():
    model, centers = nn.Linear(4, 2), nn.Parameter(torch.randn(2))
    master = nn.Parameter(model.weight.detach().clone())
    optimizers = [torch.optim.SGD([master, model.bias]), torch.optim.SGD([centers])]
    assert [id(parameter) for parameter in select(model, optimizers).extra.values()] == [id(centers)]


def test_an_existing_run_keeps_its_tensors_and_the_rest_is_named(caplog):
    model = transfer()
    optimizer = torch.optim.SGD([*model.parameters(), nn.Parameter(torch.ones(3))])
    assert follows(select(model, [optimizer], "backbone"), select(transfer(), shares=False))
    assert "1 parameters are in the optimizer but not in the model" in caplog.text
    assert "2 parameters that will be unfrozen (backbone.bias …) are not in this run" in caplog.text


def test_a_frozen_sibling_does_not_hide_the_buffers_of_the_trained_child():
    model = transfer()
    for child in model.values():
        child.register_buffer("codebook", torch.ones(2))
    assert list(buffers_of(select(model), RunSpec().merge)) == ["head.codebook"]


def test_a_member_with_only_the_model_or_its_trained_child_joins():
    model = transfer()
    first = select(model, [torch.optim.SGD([*model.parameters(), nn.Parameter(torch.ones(3))])])
    assert follows(select(transfer(), shares=False), first)
    assert follows(select(transfer().head), first)
    assert follows(select(transfer()), select(transfer().head))
    assert not follows(select(transfer()), select(transfer().requires_grad_(True)))
