"""Finds out whether a Trainer's loss is a mean over independent examples, so that a micro-batch may be divided."""

from __future__ import annotations

import copy
import logging
import math
import re
from collections.abc import Mapping
from typing import Any

import torch

from anabranch.workers.integrations.predictions import predictions
from anabranch.workers.sampling.order import plain_loader, seeded

log = logging.getLogger("anabranch.worker")

PROBED = 4  # examples
TOLERANCE = 0.01  # relative; it allows for 16-bit arithmetic
SPREAD_TOLERANCE = 0.1  # as a share of the difference between the single examples' losses
LEAST_SPREAD = 1e-4  # relative; any way of combining equal losses looks like their mean

#: Losses of TRL's `DPOTrainer` that compare only the two answers of one example. They are constant at the start.
PAIRWISE = frozenset({"sigmoid", "hinge", "ipo", "robust", "exo_pair", "nca_pair", "apo_zero", "apo_down"})

_PLAIN_LOSSES = ("transformers.trainer", "trl.trainer.sft_trainer")
_PLAIN_HEADS = re.compile(
    r"(For(CausalLM|MaskedLM|ConditionalGeneration|QuestionAnswering|(Sequence|Token|Image|Audio)Classification)"
    r"|LMHeadModel)$"
)


def has_independent_examples(trainer: Any, loader: Any) -> bool:
    """Standard models are known to. Any other loss is compared with those of single examples, which must differ."""
    model = trainer.accelerator.unwrap_model(trainer.model)
    inner = type(model.get_base_model() if hasattr(model, "get_base_model") else model)
    plain_loss = type(trainer).compute_loss.__module__ in _PLAIN_LOSSES and trainer.compute_loss_func is None
    if plain_loss and inner.__module__.startswith("transformers.") and _PLAIN_HEADS.search(inner.__name__):
        return True
    if getattr(trainer, "calculate_KL", False):  # KTO's estimate over the batch is clamped, so a probe may miss it.
        return False
    modes = [(module, module.training) for module in trainer.model.modules()]
    metrics = copy.deepcopy(getattr(trainer, "_metrics", None))  # TRL's trainers record them in `compute_loss`.
    try:
        trainer.model.eval()
        with torch.no_grad(), seeded(0), torch.compiler.set_stance("force_eager"):  # Each shape would compile.
            return _is_a_mean(trainer, plain_loader(loader))
    except Exception as error:  # A loss that fails on one example cannot be divided.
        log.info("micro-batches are not divided: the loss of a single example raised %r", error)
        return False
    finally:
        for module, training in modes:
            module.training = training
        if metrics is not None:
            trainer._metrics = metrics


def _is_a_mean(trainer: Any, loader: Any) -> bool:
    count = predictions(trainer.model)

    def measure(examples: list[Any]) -> tuple[float, int]:
        inputs = trainer._prepare_inputs(loader.collate_fn(copy.deepcopy(examples)))
        tokens = int(count(inputs)) if isinstance(inputs, Mapping) and "labels" in inputs else 1
        with trainer.compute_loss_context_manager():
            return float(trainer.compute_loss(trainer.model, inputs)), tokens

    size = len(loader.dataset)
    examples = [loader.dataset[place] for place in range(0, size, max(1, size // PROBED))[:PROBED]]
    together, singles = measure(examples)[0], [measure([example]) for example in examples]
    by_example = sum(loss for loss, _ in singles) / len(singles)
    by_token = sum(loss * tokens for loss, tokens in singles) / max(1, sum(tokens for _, tokens in singles))
    if not math.isfinite(together + by_example) or together == 0:
        return False
    error = min(abs(together - mean) for mean in (by_example, by_token))
    spread = max(loss for loss, _ in singles) - min(loss for loss, _ in singles)
    telling = spread > LEAST_SPREAD * abs(together) and error <= SPREAD_TOLERANCE * spread
    return error <= TOLERANCE * abs(together) and (telling or _is_pairwise(trainer))


def _is_pairwise(trainer: Any) -> bool:
    methods = (getattr(type(trainer), name, None) for name in ("compute_loss", "_compute_loss", "dpo_loss"))
    if {method.__module__ for method in methods if method is not None} != {"trl.trainer.dpo_trainer"}:
        return False
    kinds = trainer.args.loss_type
    return PAIRWISE.issuperset([kinds] if isinstance(kinds, str) else kinds)
