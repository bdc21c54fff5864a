"""Computes a script's training loss on a few examples, which shows a changed objective wherever it comes from.

There is no backward pass: it would run the script's gradient hooks, and a loss that passes no gradient differs in its
code already.
"""

from __future__ import annotations

import io
import logging
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from types import FrameType
from typing import Any

import torch

from anabranch.inspection.captured_values import CapturedValues
from anabranch.inspection.source_code import is_project
from anabranch.trials.state_restore import can_be_undone, same_draws, undone, writes_undone
from anabranch.workers.common.compilation import without_compilation
from anabranch.workers.model.tensors import is_sharded

log = logging.getLogger("anabranch.worker")

_WRITES = frozenset({"write", "writelines", "writerow", "writerows", "send", "sendall", "utime", "execute", "kill"})
RECORDERS = (
    "wandb",
    "mlflow",
    "tensorboard",
    "torch.utils.tensorboard",
    "trackio",
    "comet_ml",
    "neptune",
    "clearml",
    "swanlab",
    "accelerate.tracking",
    "torch.serialization",
    "subprocess",
)


class HasOutput(BaseException):
    """Aborts a test of the loss before the script writes to a file or tracker. Its handlers must not catch this."""


def _stop_before_output(frame: FrameType, event: str, function: Any) -> None:
    """As a profiler, this ends the probe before the script writes to a file or tracker, which cannot be undone."""
    if event == "call" and str(frame.f_globals.get("__name__")).startswith(RECORDERS):
        if frame.f_back is not None and is_project(frame.f_back.f_code.co_filename):
            raise HasOutput
    elif event == "c_call" and (function.__name__ in _WRITES or function is print):
        has_file = any(isinstance(names, tuple) and "file" in names for names in frame.f_code.co_consts)
        while frame.f_back is not None and frame.f_globals.get("__name__") in ("pathlib", "json", "csv"):
            frame = frame.f_back
        if is_project(frame.f_code.co_filename) and (has_file or function is not print):
            raise HasOutput


def can_probe(model: torch.nn.Module, captured: CapturedValues) -> bool:
    """Whether `without_trace` can undo what a forward pass does."""
    is_plain = not any(
        torch.nn.parameter.is_lazy(parameter) or is_sharded(parameter) or parameter.is_meta
        for parameter in model.parameters()
    )
    # Quantized layers and cuDNN's RNNs rearrange their weights in their first pass, which must not be half undone.
    has_own_layout = any(type(parameter) is not torch.nn.Parameter for parameter in model.parameters()) or any(
        isinstance(module, torch.nn.RNNBase) for module in model.modules()
    )
    return is_plain and not has_own_layout and can_be_undone(captured) and sys.getprofile() is None


@contextmanager
def without_trace(captured: CapturedValues, seed: int = 0, *, undoes: bool = True) -> Iterator[None]:
    """Run the script's code with seeded generators, and restore its state afterwards. Raises `HasOutput`."""
    with ExitStack() as stack:
        if undoes:
            for context in (undone(captured), writes_undone()):
                stack.enter_context(context)
        with same_draws(captured, seed), torch.no_grad(), redirect_stdout(io.StringIO()):
            if sys.getprofile() is None:
                sys.setprofile(_stop_before_output)
            try:
                yield
            finally:
                if sys.getprofile() is _stop_before_output:
                    sys.setprofile(None)


def probed_loss(
    model: torch.nn.Module, loss: Callable[[Any], Any], batch: Callable[[], Any], captured: CapturedValues
) -> float | None:
    """Return None if the loss cannot be reproduced, or not without a trace in the script's state."""
    if not can_probe(model, captured):
        return None

    def measure() -> float:
        with without_trace(captured):
            model.train()
            for module in model.modules():  # Each kind of device draws other masks.
                if isinstance(module, torch.nn.modules.dropout._DropoutNd):
                    module.training = False
            return float(loss(batch()))

    try:
        with without_compilation():
            first = measure()
            second = measure()
    except (Exception, HasOutput) as error:  # The loss may also need gradients, a full batch or a later hook.
        log.debug("the training loss cannot be probed: %r", error)
        return None
    if math.isfinite(first) and math.isclose(first, second, rel_tol=1e-5):
        return first
    return None
