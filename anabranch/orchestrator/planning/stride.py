"""How much a step of all workers may count, if together they train `oversize` times the script's step.

That *gain* is about √oversize: more if the gradients are mostly noise, and less if they have too little for a larger
batch to remove. The *discount* is the gain divided by the oversize. docs/design/algorithm.md has the formulas.
"""

from __future__ import annotations

from anabranch.orchestrator.core.job.division import MIN_DISCOUNT, TOLERATED_OVERSIZE
from anabranch.orchestrator.core.job.plan import USUAL_INNER_STEPS
from anabranch.orchestrator.planning import drift
from anabranch.orchestrator.planning.situation import DivisionMode, GradientProfile, TrainingProfile
from anabranch.queue.protocol.messages import Response

STRIDE_RISK = 20.0  # A gain halfway between √k and k needs a noise of this many times H · (k − 1).
NORMALIZED_STRIDE_RISK = 0.7  # The same for an optimizer such as Adam, whose steps are bounded.
SCALE_INVARIANT_MAX_H = 10  # SGD in such a model gets Adam's risk up to this H. At 16, that harmed a job.
DAMPED_MAX_DRIFT = 12  # If its other tensors are damped, H · √(workers − 1) may reach this. 14 harmed that job.
MAX_RATE_HEADROOM = 2.0  # A falling learning rate lengthens the stride by at most this factor.
FRAGILE_GAIN = 2.0  # SGD and Prodigy gain more only if their gradients are nearly all noise.
MAX_TRAINER_STRIDE = 4  # No trainer was measured with a longer one.


def discount(
    oversize: float, noise: float | None = None, risk: float | None = None, response: Response = ""
) -> float:
    """The gain is at most AdaScale's (Johnson et al. 2020). It exceeds √oversize only for a small, known `risk`."""
    if oversize <= TOLERATED_OVERSIZE:
        return 1.0
    factor: float = oversize**-0.5
    if response == "linear":
        factor = min(factor, FRAGILE_GAIN / oversize)
    if response == "linear" and noise is not None:  # A gradient that is half signal may be oscillating already.
        noise = max(0.0, noise - 1)
    if noise is not None and risk is not None:
        factor += (1 - factor) * noise**2 / (noise**2 + (risk * (oversize - 1)) ** 2)
    if noise is not None:
        factor = min(factor, (1 + noise) / (oversize + noise))
    return max(MIN_DISCOUNT, round(factor, 2))


def discount_of_turns(
    response: Response, gradients: GradientProfile, oversize: float, count: int, inner_steps: float
) -> float:
    """Return the discount that the gradients allow `count` workers, which train whole batches.

    In a scale-invariant model, the weights limit the steps of SGD as Adam limits its own. Once the script has halved
    its rate, twice the stride makes no longer a step than before. That has harmed SGD, unless it is damped.
    """
    is_damped = gradients.is_damped and inner_steps * max(0, count - 1) ** 0.5 <= DAMPED_MAX_DRIFT
    is_protected = gradients.is_scale_invariant and (is_damped or inner_steps <= SCALE_INVARIANT_MAX_H)
    if response == "normalized" or (response == "linear" and is_protected):
        factor = discount(oversize, gradients.noise, NORMALIZED_STRIDE_RISK * max(inner_steps, USUAL_INNER_STEPS))
    else:
        factor = discount(oversize, gradients.noise, STRIDE_RISK * inner_steps, response)
    if response == "normalized" or is_damped:
        factor *= min(max(1.0, gradients.rate_headroom), MAX_RATE_HEADROOM)
    return min(1.0, factor)


def cautious_discount(job: TrainingProfile, oversize: float) -> float:
    """Return the discount without a long stride. If even that leaves too few merges, fewer workers must train."""
    if job.exact_epochs:
        return 1.0
    return discount(oversize, job.gradients.noise, response=job.recipe.response)


def least_discount(job: TrainingProfile, mode: DivisionMode, oversize: float) -> float:
    """Return the lowest discount that the workers can follow. Only turns allow further batches within a step."""
    if job.exact_epochs:
        return 1.0
    if mode == "turns":
        return 0.0
    return 1 / oversize if oversize > TOLERATED_OVERSIZE else 1.0


def allowed_discount(job: TrainingProfile, oversize: float, speeds: list[float], inner_steps: float) -> float:
    """Return the discount that both the gradients and the job's length allow."""
    gradients = job.gradients
    workers = drift.equal_workers(speeds)
    longest = drift.longest_stride(workers, inner_steps, job.steps)
    if gradients.rate_headroom and not job.recipe.is_unchanged_loop:
        longest = min(longest, MAX_TRAINER_STRIDE)
    elif drift.rarity(workers, inner_steps, job.steps) <= 1:
        longest = oversize
    if gradients.rate_headroom or job.recipe.is_unchanged_loop:
        factor = discount_of_turns(job.recipe.response, gradients, oversize, len(speeds), inner_steps)
    else:
        factor = discount(oversize, gradients.noise, STRIDE_RISK * inner_steps, job.recipe.response)
    factor = max(cautious_discount(job, oversize), min(factor, round(longest / oversize, 2)))
    return min(factor, _fragile_limit(job, len(speeds), inner_steps))


def _fragile_limit(job: TrainingProfile, count: int, inner_steps: float) -> float:
    """It applies from the first step, because early harm lasts to the end."""
    if job.may_be_fragile and not job.exact_epochs:
        return drift.fragile_gain(inner_steps, job.gradients.noise) / count
    return 1.0


def expected_discount(job: TrainingProfile, oversize: float, speeds: list[float], inner_steps: float) -> float:
    """Return the discount that will last. A new job's short stride soon grows, but that after an explosion stays."""
    factor = allowed_discount(job, oversize, speeds, inner_steps)
    if not job.gradients.is_settled:
        factor = max(factor, discount(oversize, response=job.recipe.response))
        factor = min(factor, _fragile_limit(job, len(speeds), inner_steps))
    if job.gradients.ceiling is not None and oversize > TOLERATED_OVERSIZE and not job.exact_epochs:
        factor = min(factor, job.gradients.ceiling / oversize)
    return factor
