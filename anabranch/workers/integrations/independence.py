"""Finds out whether a trainer's loss is a mean over independent examples, so that a micro-batch may be divided."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch

from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.experiment.independence import Trial, is_a_mean
from anabranch.workers.integrations.predictions import predictions
from anabranch.workers.sampling.order import plain_loader

#: Losses of TRL's `DPOTrainer` that compare only the two answers of one example. They are constant at the start.
PAIRWISE = frozenset({"sigmoid", "hinge", "ipo", "robust", "exo_pair", "nca_pair", "apo_zero", "apo_down"})

_PLAIN_LOSSES = ("transformers.trainer", "trl.trainer.sft_trainer")
_PLAIN_HEADS = re.compile(
    r"(For(CausalLM|MaskedLM|ConditionalGeneration|QuestionAnswering|(Sequence|Token|Image|Audio)Classification)"
    r"|LMHeadModel)$"
)


def has_independent_examples(trainer: Any, loader: Any, loss: Callable[[Any], Any]) -> bool:
    """Standard models are known to. Any other loss is compared with those of single examples, which must differ."""
    model = trainer.accelerator.unwrap_model(trainer.model)
    inner = type(model.get_base_model() if hasattr(model, "get_base_model") else model)
    plain_loss = type(trainer).compute_loss.__module__ in _PLAIN_LOSSES and trainer.compute_loss_func is None
    if plain_loss and inner.__module__.startswith("transformers.") and _PLAIN_HEADS.search(inner.__name__):
        return True
    if getattr(trainer, "calculate_KL", False):  # KTO's estimate over the batch is clamped, so a probe may miss it.
        return False
    metrics = copy.deepcopy(getattr(trainer, "_metrics", None))  # TRL's trainers record them in `compute_loss`.
    is_float32 = trainer.accelerator.mixed_precision == "no"
    holds, tokens = {"the trainer": trainer}, _tokens(trainer.model)
    try:
        trial = Trial(trainer.model, plain_loader(loader), loss, holds, tokens, is_float32, may_leave_traces=True)
        return is_a_mean(replace(trial, is_known_flat=_is_pairwise(trainer)))
    finally:
        if metrics is not None:
            trainer._metrics = metrics


def has_independent_rows(trainer: Any, loader: Any, loss: Callable[[Any], Any]) -> bool:
    """The same for Lightning. The ranks of a worker might not agree on trying a loss that needs all of them."""
    module, is_float32 = trainer.lightning_module, str(trainer.precision).startswith(("32", "64"))
    if not module.automatic_optimization or rank_and_size()[1] > 1:
        return False
    holds = {"the data module": trainer.datamodule, "a callback": trainer.callbacks}
    return is_a_mean(Trial(module, plain_loader(loader), loss, holds, _tokens(module), is_float32))


def _tokens(model: torch.nn.Module) -> Callable[[Any], int]:
    count = predictions(next((one for one in model.modules() if hasattr(one, "save_pretrained")), model))
    return lambda batch: int(count(batch)) if isinstance(batch, Mapping) and "labels" in batch else 1


def _is_pairwise(trainer: Any) -> bool:
    methods = (getattr(type(trainer), name, None) for name in ("compute_loss", "_compute_loss", "dpo_loss"))
    if {method.__module__ for method in methods if method is not None} != {"trl.trainer.dpo_trainer"}:
        return False
    kinds = trainer.args.loss_type
    return PAIRWISE.issuperset([kinds] if isinstance(kinds, str) else kinds)
