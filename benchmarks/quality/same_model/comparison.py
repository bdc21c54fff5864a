"""The tolerances that several runs alone give, and the figures of another run that lie outside them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import permutations
from statistics import fmean, stdev
from typing import NamedTuple

import torch

DEVIATIONS = 4.0  # A sixth run alone stays within so many standard deviations of five others in 98 % of all cases.
LEAST_LOSS_MARGIN = 0.02  # of the mean, because five runs can agree by chance
LEAST_RATE_MARGIN = 0.1  # the same for the other figures
DISTANCE_FACTOR = 1.5  # on the largest distance between two runs alone

Figures = dict[str, float]
Tolerances = dict[str, tuple[float, float]]


class Result(NamedTuple):
    """What a trained model does."""

    figures: Figures
    predictions: torch.Tensor  # [held-out predictions, outputs]; for classes, the roots of their probabilities


def distance(one: Result, other: Result) -> float:
    """Return the mean squared difference of the predictions, which for classes is Hellinger's squared distance."""
    return float((one.predictions - other.predictions).square().sum(1).mean() / 2)


def tolerances_of(alone: Sequence[Result]) -> Tolerances:
    tolerances = {}
    for name in alone[0].figures:
        values = [run.figures[name] for run in alone]
        mean = fmean(values)
        least = LEAST_LOSS_MARGIN if name.endswith("loss") else LEAST_RATE_MARGIN
        margin = max(DEVIATIONS * stdev(values), least * abs(mean))
        tolerances[name] = mean - margin, mean + margin
    tolerances["distance"] = 0.0, DISTANCE_FACTOR * max(distance(*pair) for pair in permutations(alone, 2))
    return tolerances


def centered_on(own: Result, tolerances: Tolerances) -> Tolerances:
    """Move each figure's tolerance to its value in the run alone that has the same seed."""
    margins = {name: (high - low) / 2 for name, (low, high) in tolerances.items()}
    return tolerances | {name: (value - margins[name], value + margins[name]) for name, value in own.figures.items()}


def figures_of(run: Result, alone: Sequence[Result]) -> Figures:
    """Return a run's figures, and its mean distance from the runs alone."""
    return run.figures | {"distance": fmean(distance(run, other) for other in alone)}


def misses(figures: Figures, tolerances: Tolerances) -> list[str]:
    """Return the names of the figures that are too high, too low or not a number."""
    return [name for name, (low, high) in tolerances.items() if not low <= figures[name] <= high]


def used_share(figures: Figures, tolerances: Tolerances) -> float:
    """Return the largest share of its tolerance that any figure uses. Above 1, it lies outside."""
    shares = [figures["distance"] / tolerances["distance"][1]]
    for name, (low, high) in tolerances.items():
        if name != "distance":
            shares.append(abs(2 * figures[name] - low - high) / (high - low))
    return max(shares)
