"""Finds out whether a script's training loss is a mean over independent examples, by trying it on a few.

The script's own modules run in training mode, because examples may interact only there. Dropout is off.
"""

from __future__ import annotations

import copy
import logging
import math
import pickle
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from anabranch.workers.common.notes import show
from anabranch.workers.experiment.held import GENERATORS, Held
from anabranch.workers.experiment.probe import HasOutput, can_probe, without_trace
from anabranch.workers.model.devices import is_out_of_memory
from anabranch.workers.sampling.order import BatchOrder, seeded

log = logging.getLogger("anabranch.worker")

PROBED = 4  # examples, unless a micro-batch has fewer
TOLERANCE, ROUGH_TOLERANCE = 1e-4, 1e-2  # relative: for float32 on a CPU, and for 16 bits or a GPU's TF32
SPREAD_TOLERANCE = 0.1  # as a share of the difference between the single examples' losses
LEAST_SPREAD = 1e-4  # relative; any way of combining equal losses looks like their mean
SEEDS = 12  # with which a loss that draws random numbers is tried, since it may mix examples only sometimes

#: In training mode, their modules only add noise or use batch statistics, for which `job/splitting.py` has a rule.
_KNOWN = ("torch.nn.", "transformers.", "timm.", "torchvision.", "peft.")
_DROPOUT = {functional.dropout, functional.dropout1d, functional.dropout2d, functional.dropout3d}


@dataclass(frozen=True)
class Trial:
    """Attributes:
    tokens: Counts a batch's predictions, if the loss may be a mean over those.
    is_known_flat: The loss is known to be a mean, although it is equal for all examples at the start.
    may_leave_traces: The loss is tried even if its effects on the script cannot be undone.
    """

    model: torch.nn.Module
    loader: Any
    loss: Callable[[Any], Any]
    holds: dict[str, Any]
    tokens: Callable[[Any], int]
    is_float32: bool
    is_known_flat: bool = False
    may_leave_traces: bool = False


def is_a_mean(trial: Trial) -> bool:
    dataset = trial.loader.dataset
    held = Held(
        {"the model": trial.model, "the loader": trial.loader, **trial.holds}, [dataset, *trial.model.parameters()]
    )
    if not (is_undone := can_probe(trial.model, held)) and not trial.may_leave_traces:
        return False

    def measure(examples: list[Any], seed: int = 0) -> _Measured:
        with _training_without_noise(trial.model), without_trace(held, seed, undoes=is_undone):
            before, batch = _draws(held), trial.loader.collate_fn(copy.deepcopy(examples))
            return _Measured(trial.tokens(batch), float(trial.loss(batch)), _draws(held) != before)

    try:
        count = min(PROBED, BatchOrder(trial.loader, 1).micro, len(dataset))
        with seeded(0):
            examples = [dataset[place * len(dataset) // count] for place in range(count)]
        with torch.compiler.set_stance("force_eager"):  # Each shape would compile.
            return _agrees(trial, partial(measure, examples), [measure([example]) for example in examples])
    except HasOutput:
        log.info("micro-batches are not divided, because trying the loss would write to a file or a tracker")
        return False
    except Exception as error:  # A loss that fails on one example cannot be divided.
        say = show if is_out_of_memory(error) else log.info
        say(f"micro-batches are not divided, because trying the loss on a few examples raised {error!r:.200}")
        return False


@dataclass(frozen=True)
class _Measured:
    tokens: int
    loss: float
    may_be_random: bool


def _agrees(trial: Trial, measure: Callable[[int], _Measured], singles: list[_Measured]) -> bool:
    together, losses = measure(0), [one.loss for one in singles]
    by_example = sum(losses) / len(losses)
    by_token = sum(one.loss * one.tokens for one in singles) / max(1, sum(one.tokens for one in singles))
    if not math.isfinite(together.loss + by_example) or together.loss == 0:
        return False
    is_exact = trial.is_float32 and all(one.is_cpu and one.element_size() >= 4 for one in trial.model.parameters())
    allowed, spread = (TOLERANCE if is_exact else ROUGH_TOLERANCE) * abs(together.loss), max(losses) - min(losses)
    if not trial.is_known_flat:
        allowed = min(allowed, SPREAD_TOLERANCE * spread) if spread > LEAST_SPREAD * abs(together.loss) else -1.0

    def is_close(loss: float) -> bool:
        return min(abs(loss - by_example), abs(loss - by_token)) <= allowed

    further = range(1, SEEDS if together.may_be_random else 1)
    return is_close(together.loss) and all(is_close(measure(seed).loss) for seed in further)


def _draws(held: Held) -> list[Any]:
    """Describe the states of the global generators and of the script's own."""
    devices = [torch.default_generator, *torch.cuda.default_generators, *torch.xpu.default_generators]
    states: list[Any] = [random.getstate(), pickle.dumps(np.random.get_state())]
    for one in (*devices, *held.mutable):
        if isinstance(one, torch.Generator):
            states.append(one.get_state().numpy().tobytes())
        elif isinstance(one, GENERATORS) and not isinstance(one, random.SystemRandom):
            states.append(pickle.dumps(one))
    return states


class _WithoutDropout(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _DROPOUT:
            return args[0]
        if func is functional.scaled_dot_product_attention:
            args, kwargs = (
                ((*args[:4], 0.0, *args[5:]), kwargs) if args[4:] else (args, {**(kwargs or {}), "dropout_p": 0.0})
            )
        return func(*args, **(kwargs or {}))


@contextmanager
def _training_without_noise(model: torch.nn.Module) -> Iterator[None]:
    modes = [(module, module.training) for module in model.modules()]
    for module, _ in modes:
        is_norm = isinstance(module, torch.nn.modules.batchnorm._BatchNorm)
        module.training = not is_norm and not type(module).__module__.startswith(_KNOWN)
    model.training = True  # A trainer's own loss asks this one.
    try:
        with _WithoutDropout():
            yield
    finally:
        for module, training in modes:
            module.training = training
