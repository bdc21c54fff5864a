"""Says whether a trainer's loss is known to be a mean over independent examples, or else how it can be tried."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from anabranch.trials.independence import LossTrial
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.common.patching import replace
from anabranch.workers.model.token_count import label_counter

#: Losses of TRL's `DPOTrainer` that compare only the two answers of one example. They are constant at the start.
PAIRWISE = frozenset({"sigmoid", "hinge", "ipo", "robust", "exo_pair", "nca_pair", "apo_zero", "apo_down"})

_PLAIN_LOSSES = ("transformers.trainer", "trl.trainer.sft_trainer")
_PLAIN_HEADS = re.compile(
    r"(For(CausalLM|MaskedLM|ConditionalGeneration|QuestionAnswering|(Sequence|Token|Image|Audio)Classification)"
    r"|LMHeadModel)$"
)


def trainer_independence(trainer: Any, loader: Any, loss: Callable[[Any], Any]) -> bool | LossTrial:
    """Return True for a standard model with the `Trainer`'s own loss. Any other loss must be tried."""
    obstacle = ""
    if not _module_of(type(trainer).training_step).startswith(("transformers.", "trl.")):
        obstacle = "the trainer has its own training_step, which may add to the loss"
    elif getattr(trainer, "calculate_KL", False):  # The estimate is clamped, so a trial may miss it.
        obstacle = "KTO estimates its baseline from the whole batch"
    elif _has_plain_loss(trainer):
        return True
    return LossTrial(
        trainer.model,
        getattr(loader, "base_dataloader", loader),
        partial(_without_metrics, trainer, loss),
        {"the trainer": trainer},
        label_counter(trainer.model),
        is_float32=trainer.accelerator.mixed_precision == "no",
        obstacle=obstacle,
        is_known_flat=_is_pairwise(trainer),
        may_leave_traces=True,
    )


def lightning_independence(trainer: Any, loader: Any, loss: Callable[[Any], Any]) -> LossTrial:
    """Return how a Lightning module's loss can be tried, since none is known to be a mean in advance."""
    module = trainer.lightning_module
    obstacle = ""
    if not module.automatic_optimization:
        obstacle = "a loss cannot be tried under manual optimization"
    elif rank_and_size()[1] > 1:  # They might not agree on trying a loss that needs all of them.
        obstacle = "Lightning's loss cannot be tried on several ranks"
    holds = {"the data module": trainer.datamodule, "a callback": trainer.callbacks}
    is_float32 = str(trainer.precision).startswith(("32", "64"))
    return LossTrial(module, loader, loss, holds, label_counter(module), is_float32, obstacle)


def _has_plain_loss(trainer: Any) -> bool:
    model = trainer.accelerator.unwrap_model(trainer.model)
    if hasattr(model, "get_base_model"):
        model = model.get_base_model()
    if _module_of(trainer.compute_loss) not in _PLAIN_LOSSES or trainer.compute_loss_func is not None:
        return False
    if not type(model).__module__.startswith("transformers.") or not _PLAIN_HEADS.search(type(model).__name__):
        return False
    has_own_criterion = "_loss_function" in vars(model)
    balances_experts = getattr(model.config, "output_router_logits", False)  # That term depends on the whole batch.
    return not has_own_criterion and not balances_experts


def _module_of(function: Any) -> str:
    return str(getattr(function, "__module__", ""))


def _without_metrics(trainer: Any, loss: Callable[[Any], Any], batch: Any) -> Any:
    """TRL's trainers record metrics in `compute_loss`."""
    with ExitStack() as stack:
        if "_metrics" in vars(trainer):
            replace(stack, trainer, "_metrics", copy.deepcopy(trainer._metrics))
        return loss(batch)


def _is_pairwise(trainer: Any) -> bool:
    methods = (getattr(type(trainer), name, None) for name in ("compute_loss", "_compute_loss", "dpo_loss"))
    if {method.__module__ for method in methods if method is not None} != {"trl.trainer.dpo_trainer"}:
        return False
    kinds = trainer.args.loss_type
    return PAIRWISE.issuperset([kinds] if isinstance(kinds, str) else kinds)
