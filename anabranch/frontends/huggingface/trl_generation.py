"""Divides the steps of TRL's GRPO and RLOO by prompts.

The trainer generates completions for a batch of prompts, splits them into micro-batches, and passes over those
`num_iterations` times. A worker does the same with its part of the prompts, in fewer or smaller micro-batches. It
makes as many optimizer steps on them as the script does alone.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from torch.utils.data import BatchSampler

from anabranch.errors import UsageError
from anabranch.workers.common.library_types import is_a, library_types
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.common.patching import replace, wrap
from anabranch.workers.sampling.groups import Groups
from anabranch.workers.sampling.order import is_stream, plain_loader

_MODULES = {"trl.trainer.grpo_trainer", "trl.trainer.rloo_trainer", "transformers.trainer"}
_METHODS = ("training_step", "_prepare_inputs", "_generate_and_score_completions", "compute_loss", "_compute_loss")
#: These losses weigh a completion alike in whichever micro-batch it is.
_ANY_MICRO_BATCH = {"grpo", "sapo", "dr_grpo", "luspo", "dapo", "cispo", "vespo"}
_THIS_MACHINE = {"localhost", "127.0.0.1", "::1", "0.0.0.0"}


def check_trainer(trainer: Any) -> None:
    """Refuse the variants whose completions would not come from this worker's own copy of the model."""
    if is_a(
        trainer, *(f"trl.{at}.async_grpo_trainer.AsyncGRPOTrainer" for at in ("trainer", "experimental.async_grpo"))
    ):
        raise UsageError(
            "AsyncGRPOTrainer cannot share a job, because its completions come from a separate process that follows "
            "one copy of the model: use GRPOTrainer"
        )
    args = trainer.args
    if getattr(args, "use_vllm", False) and getattr(args, "vllm_mode", None) == "server":
        server = urlsplit(getattr(args, "vllm_server_base_url", None) or "").hostname or args.vllm_server_host
        if server not in _THIS_MACHINE:
            raise UsageError(
                f"the vLLM server {server} would get the weights of every worker in turn, and generate for one with "
                'those of another: set vllm_mode = "colocate", or give each machine its own server on localhost'
            )


def shares_generations(args: Any) -> bool:
    """Whether several micro-batches may train on one batch of generations."""
    return bool(getattr(args, "steps_per_generation", None))


def groups_of(trainer: Any, loader: Any) -> Groups | None:
    """Return None unless the trainer draws and buffers its prompts as TRL's GRPO does."""
    args = trainer.args
    plain = plain_loader(loader)
    if not shares_generations(args):
        return None
    uses = args.steps_per_generation * getattr(args, "num_iterations", 1)
    accumulation = args.gradient_accumulation_steps
    sampler = _repeating_sampler(trainer, plain, uses)
    if accumulation % uses and (sampler is None or uses % accumulation):
        other = "" if sampler is None else ", or be a multiple of it"
        raise UsageError(
            f"steps_per_generation × num_iterations = {uses}: it must divide gradient_accumulation_steps = "
            f"{accumulation}{other}, because consecutive steps of a shared job run on different machines"
        )
    if sampler is None:
        return None
    once = copy.copy(sampler)
    prompts = copy.copy(plain)
    once.mini_repeat_count = 1
    once.repeat_count = 1
    vars(prompts).update(
        batch_size=once.batch_size,
        batch_sampler=BatchSampler(once, once.batch_size, drop_last=False),
        collate_fn=partial(_rows, plain.collate_fn, args.num_generations, *rank_and_size()),
    )
    why = _batch_statistic(args)
    methods = (getattr(type(trainer), name, None) for name in _METHODS)
    return Groups(
        prompts,
        per_step=max(1, accumulation // uses),
        reuse=max(1, uses // accumulation),
        grain=once.batch_size if why else _grain(args, once.batch_size),
        why=why and f"{why} needs all prompts of a generation",
        is_known=_MODULES.issuperset(method.__module__ for method in methods if method is not None),
    )


def _repeating_sampler(trainer: Any, loader: Any, uses: int) -> Any:
    """Return TRL's `RepeatSampler` if it draws the prompts as the trainer's settings imply, and otherwise None."""
    if is_stream(loader) or not all(hasattr(trainer, name) for name in ("_buffered_inputs", *_METHODS[:3])):
        return None
    args = trainer.args
    batches = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)
    sampler = getattr(batches, "sampler", None)
    if (
        type(sampler) not in library_types(*(f"trl.trainer.{at}.RepeatSampler" for at in ("utils", "grpo_trainer")))
        or sampler is None
    ):
        return None
    rows = args.per_device_train_batch_size * args.steps_per_generation * rank_and_size()[1]
    found = sampler.mini_repeat_count, sampler.repeat_count, sampler.batch_size * sampler.mini_repeat_count
    if found == (args.num_generations, uses, rows):
        return sampler
    return None


def _rows(collate: Callable[[list[Any]], Any], generations: int, rank: int, ranks: int, prompts: list[Any]) -> Any:
    """Repeat each prompt for its completions, and return this rank's share. A group may span ranks."""
    share = len(prompts) * generations // ranks
    return collate([copy.deepcopy(prompts[row // generations]) for row in range(rank * share, (rank + 1) * share)])


def _batch_statistic(args: Any) -> str:
    """Name a setting with which one group's loss depends on the other groups."""
    interacting = {
        'scale_rewards = "batch"': getattr(args, "scale_rewards", None) == "batch",
        "multi_objective_aggregation": getattr(args, "multi_objective_aggregation", None) == "normalize_then_sum",
        "normalize_advantages": getattr(args, "normalize_advantages", False),
        "use_adaptive_entropy": getattr(args, "use_adaptive_entropy", False),
    }
    return next((name for name, applies in interacting.items() if applies), "")


def _fewest_micro_batches(args: Any) -> int:
    """With a multiple of so many, every optimizer step gets the same share of the completions as it does alone."""
    return int(args.steps_per_generation // math.gcd(args.steps_per_generation, args.gradient_accumulation_steps))


def _grain(args: Any, prompts: int) -> int:
    is_free = getattr(args, "loss_type", "grpo") in _ANY_MICRO_BATCH and getattr(args, "top_entropy_quantile", 1) == 1
    rows = rank_and_size()[1] * _fewest_micro_batches(args) * (1 if is_free else args.per_device_train_batch_size)
    return math.gcd(prompts, rows // math.gcd(rows, args.num_generations))


class Generations:
    """Divides the steps of TRL's GRPO and RLOO trainers among the workers, by prompts.

    One call of `training_step` trains all micro-batches that an optimizer step takes from a generation. That call
    gets this rank's rows to generate for, or no rows to continue with the last generation.

    Attributes:
        completions: This rank's, since the owner last set it to 0.
    """

    def __init__(self, trainer: Any, groups: Groups, stack: ExitStack) -> None:
        self._trainer = trainer
        self._groups = groups
        self.completions = 0
        self._rows: Any = []
        self._steps = 0  # that have trained on the last generation
        self._earlier: deque[tuple[int, Any]] = deque()  # the rows and tokens of the latest generations
        self._whole = trainer.args.per_device_train_batch_size * trainer.args.steps_per_generation
        wrap(stack, trainer, "training_step", self._training_step)
        wrap(stack, trainer, "_generate_and_score_completions", self._generate)

    def _training_step(self, original: Callable[..., Any], model: Any, rows: Any, *more: Any, **named: Any) -> Any:
        """Train one step on the completions of this worker's prompts, in as many micro-batches as they need."""
        trainer = self._trainer
        args = self._trainer.args
        accelerator = self._trainer.accelerator
        if len(rows):
            self._rows = rows
            self._steps = 0
            trainer._buffered_inputs = []  # This frees the last completions. With None, TRL would assume a resume.
            trainer._last_loaded_step = -1  # vLLM gets new weights only when the Trainer's step has changed.
        step = _fewest_micro_batches(args)
        total = len(self._rows)
        fitting = (n for n in range(step, total + 1, step) if total <= n * args.per_device_train_batch_size)
        micro_batches = next(n for n in fitting if total % n == 0)
        count = micro_batches * getattr(args, "num_iterations", 1) // self._groups.reuse
        trainer._step = self._steps * count
        syncs = accelerator.sync_gradients
        losses = []
        with ExitStack() as stack:
            replace(stack, args, "per_device_train_batch_size", total // micro_batches)
            replace(stack, args, "steps_per_generation", micro_batches)
            replace(stack, args, "gradient_accumulation_steps", count * self._groups.per_step)
            accumulation = count * trainer.current_gradient_accumulation_steps
            replace(stack, trainer, "current_gradient_accumulation_steps", accumulation)
            stack.callback(setattr, accelerator, "sync_gradients", syncs)
            for left in reversed(range(count)):
                accelerator.sync_gradients = syncs and not left
                with accelerator.no_sync(model) if syncs and left else nullcontext():
                    losses.append(original(model, self._rows, *more, **named))
                if left:
                    trainer.callback_handler.on_substep_end(args, trainer.state, trainer.control)
        self._steps += 1
        self.completions += len(rows)
        return sum(losses[1:], losses[0])

    def _generate(self, original: Callable[..., Any], rows: Any) -> Any:
        batch = original(rows)
        if self._trainer.model.training and "num_items_in_batch" in batch:
            batch["num_items_in_batch"] = self._share_of_tokens(len(rows), batch["num_items_in_batch"])
        return batch

    def _share_of_tokens(self, rows: int, tokens: Any) -> Any:
        """Return the part's share of the tokens that a whole generation has, by which DAPO's loss is divided.

        The part's own tokens would give short answers more weight than they have alone. The other workers' groups
        are unknown, so this worker's latest ones stand in for them.
        """
        earlier = self._earlier
        missing = self._whole - rows
        while earlier and sum(count for count, _ in earlier) - earlier[0][0] >= missing:
            earlier.popleft()
        if earlier:
            others = sum(value for _, value in earlier) / sum(count for count, _ in earlier)
        else:
            others = tokens / rows
        earlier.append((rows, tokens))
        if missing:
            return (tokens + others * missing) * rows / self._whole
        return tokens
