"""Tries whether a model gives each example the same outputs in a part of a batch as in the whole batch.

If it does, the parts' gradients add up to the batch's. Dropout is off in the trial, other noise is fixed, and
BatchNorm uses its running statistics, since `slicing/slices.py` gives it a minimum of examples instead.
"""

from __future__ import annotations

import math

import torch

from anabranch.frontends.unchanged_loop.division.rows import RowCall, RowOutputs, Undividable
from anabranch.inspection.captured_values import CapturedValues
from anabranch.trials.fixed_noise import FixedNoise, training_without_dropout
from anabranch.trials.independence import QUANTILES
from anabranch.trials.probe import HasOutput, can_probe, without_trace
from anabranch.trials.saved_state import SavedState
from anabranch.workers.common.compilation import without_compilation

MAX_OUTPUT_BYTES = 1 << 22  # of a whole batch
# A part's outputs may deviate by this share of the differences between the examples,
EXACT_SHARE = 1e-3  # with float32 on a CPU,
ROUGH_SHARE = 0.1  # and with 16 bits or a GPU's TF32.
ROUNDING_SHARE = 0.3  # So much of that share, but of the outputs' own size, may be due to rounding.


def shows_independence(call: RowCall, least: int, number: int) -> bool:
    """Compare a whole call with one on its `least` first items and one on the rest, and undo their effects.

    Each `number` gives other random draws. False means that the outputs are too alike to show anything, as those of a
    last layer that begins with zeros are.

    Raises:
        Undividable: The examples depend on each other, or the call cannot be tried or divided.
    """
    parts = [range(least), range(least, call.batch)]
    whole, *others = _outputs_of(call, [range(call.batch), *parts], number % len(QUANTILES))
    if sum(one.nbytes for one in whole.tensors) > MAX_OUTPUT_BYTES:
        raise Undividable(f"the model's outputs for a batch exceed {MAX_OUTPUT_BYTES >> 20} MB")
    if not all(whole.fits(outputs.tensors) for outputs in others):
        raise Undividable("the shape of the model's outputs depends on the examples of a batch")
    is_exact = all(one.is_cpu and one.element_size() >= 4 for one in (*call.module.parameters(), *whole.tensors))
    share = EXACT_SHARE if is_exact and not torch.is_autocast_enabled("cpu") else ROUGH_SHARE
    findings = [
        _compare(expected, call.rows_of(part), found, share)
        for part, outputs in zip(parts, others, strict=True)
        for expected, found in zip(whole.tensors, outputs.tensors, strict=True)
    ]
    return True in findings and False not in findings


def _outputs_of(call: RowCall, parts: list[range], seed: int) -> list[RowOutputs]:
    """Run the call on each part. It must leave nothing behind, because the script would get only a part's."""
    module = call.module
    roots = {"the model": module, "its arguments": call.arguments}
    captured = CapturedValues(roots, list(module.parameters()))
    if not can_probe(module, captured):
        raise Undividable("trying the model on a part of a batch could change the script's state")
    outputs: list[RowOutputs] = []
    try:
        for part in parts:
            with without_compilation(), training_without_dropout(module), without_trace(captured, seed):
                before = SavedState(roots) if not outputs else None
                with FixedNoise(QUANTILES[seed]):
                    outputs.append(call.run(part))
                if before is not None and before.obstacle:
                    raise Undividable(before.obstacle)
                if before is not None and (change := before.change()):
                    raise Undividable(f"a call of the model changes `{change}`")
    except Undividable:
        raise
    except HasOutput:
        raise Undividable("the model writes to a file or a tracker") from None
    except Exception as error:
        raise Undividable(f"trying the model on a part of a batch raised {error!r:.200}") from None
    return outputs


def _compare(whole: torch.Tensor, rows: slice, part: torch.Tensor, share: float) -> bool | None:
    """Return True if a part confirms these rows, False if rounding hides that, and None if all rows are equal."""
    whole, part = (one.to(torch.promote_types(one.dtype, torch.float32)) for one in (whole, part))
    whole, part = (one.nan_to_num(0.0, 0.0, 0.0) for one in (whole, part))  # A masked logit may be infinite.
    error = _size(part - whole[rows])
    spread = _size(whole - whole.mean(0))
    if error <= share * spread:
        return True if spread else None
    if error <= ROUNDING_SHARE * share * _size(whole):
        return False
    raise Undividable("the model's outputs for one example depend on the other examples of its batch")


def _size(values: torch.Tensor) -> float:
    """Return the root mean square."""
    return float(torch.linalg.vector_norm(values)) / math.sqrt(max(1, values.numel()))
