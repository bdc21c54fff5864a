"""The planner's inputs. A *batch* is an unchanged loop's batch, or all examples of a trainer's step."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from anabranch.queue.protocol.messages import JobRecipe

NEGLIGIBLE = 0.01  # So small a share of the job's time is no reason for any change.
TOLERANCE = 1.25  # Two measurements of the same thing may differ by this factor.
MARGIN = 1.1  # Their averages may differ by this one.

#: An unchanged loop's workers train slices of each batch, or whole ones in turn. A trainer's train leased parts.
DivisionMode = Literal["slices", "turns", "parts"]


@dataclass(frozen=True)
class GradientProfile:
    """The measured properties of a job's gradients that limit its stride. `Capacity` has the workers' reports."""

    noise: float | None = None  # the ratio of noise to signal in the squared gradient of the script's step
    is_settled: bool = True  # The first measurements understate the noise.
    is_scale_invariant: bool = False
    is_damped: bool = False
    has_tuned_rate: bool = False  # as Prodigy has
    rate_headroom: float = 0.0  # 0 if a trainer's script cannot take long strides
    ceiling: float | None = None  # of the stride, after an explosion


@dataclass(frozen=True)
class TrainingProfile:
    """What the planner knows about the script's training, and what the user's settings allow."""

    recipe: JobRecipe
    steps: int  # of the whole job; a cautious estimate for an unchanged loop
    steps_left: float = math.inf  # if that is known
    accumulation: int = 1  # batches in a step
    batches_per_position: int = 1  # as in `ScriptPace`
    pause_batches: int = 0  # between two evaluations or saves, or 0 if there are none
    has_paused: bool = False  # Until then, `pause_batches` is a guess.
    divided_evaluation: float = 0.0  # the share of an evaluation that the workers can divide
    can_run_ahead: bool = False  # whether a loop's workers can train on while a slower one evaluates
    gradients: GradientProfile = field(default_factory=GradientProfile)
    fixed_inner_steps: int = 0
    min_inner_steps: int = 1
    allows_spares: bool = True
    exact_epochs: bool = False
    evident_steps_left: float = math.inf  # of a loop: those that it has revealed, or as many as it has made
    against_local_steps: str = ""  # as in `Capacity`. Without lockstep, only one worker may then train.

    @property
    def may_be_fragile(self) -> bool:
        """Whether SGD trains a model, and no normalization is known to protect it."""
        gradients = self.gradients
        return self.recipe.response == "linear" and not (gradients.has_tuned_rate or gradients.is_scale_invariant)

    @property
    def is_fragile(self) -> bool:
        """Whether that is certain enough to retire workers."""
        return self.may_be_fragile and self.gradients.is_settled


@dataclass(frozen=True)
class WorkerProfile:
    batch_s: float
    least: int  # the fewest items that it can train at once,
    most: int  # the most,
    grain: int = 1  # and the number of which they are a multiple
    overhead: float = 0.0  # the time that a batch takes whatever its size, in items
    repeat_s: float | None = 0.0  # to pass through another worker's batch; None if it cannot take turns
    evaluation_s: float = 0.0  # for a whole evaluation and save
    sync_s: float = 0.0  # of its training time, to send and adopt the whole model once
    link_s: float = 0.0  # in which an update of the whole model crosses its own link
    shares_host_link: bool = False
    can_train: bool = True
    can_rest: bool = False
    is_resting: bool = False

    def seconds(self, items: float, batch: int) -> float:
        return self.batch_s * (self.overhead + items) / (self.overhead + batch)


@dataclass(frozen=True)
class NetworkProfile:
    """The measured times for transferring and merging the whole model, as the planner sees them."""

    host_link_s: float = 0.0  # in which one update crosses the host's link
    merge_s: float = 0.0  # of the host's work and the round trips
    in_flight: int = 2  # rounds that overlap
    late_s: float = 0.0  # by which the measured sync periods exceed the predicted one
    extra_wait_s: float = 0.0  # by which a pause's measured wait exceeds one sync period


@dataclass(frozen=True)
class Situation:
    """All inputs of the planner. `slowdowns` has the measured time over the predicted one, by the worker count."""

    job: TrainingProfile
    workers: Mapping[int, WorkerProfile]
    network: NetworkProfile = field(default_factory=NetworkProfile)
    slowdowns: Mapping[int, float] = field(default_factory=dict)
