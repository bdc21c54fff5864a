"""What a front end knows about the training that its script asks for."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from anabranch.trials.independence import LossTrial
from anabranch.workers.sampling.groups import Groups
from anabranch.workers.sampling.order import is_stream, plain_loader


@dataclass(frozen=True)
class Script:
    """The training that a script asks for: its data, length and settings. `anabranch.Job` documents most fields."""

    loader: Any
    steps: int
    accumulation: int = 1
    divisible: bool | Callable[[], bool] | LossTrial = False
    whole_steps: bool = False
    own_data: bool = False
    seed: int = 0
    start: int = 0
    limit: int | None = None  # micro-batches of an epoch, if the script does not use all of the loader's
    settings: Mapping[str, str] = field(default_factory=dict)  # compared with the first worker's
    groups: Groups | None = None  # if the trainer generates its examples from prompts
    is_unchanged_loop: bool = False  # Every worker makes every step, so `steps` is 0.
    takes_over: bool = False  # Such a loop may continue the current job, although that has lost its workers.
    strict: bool = False  # A difference from the job is an error, and not only a warning.
    has_standard_loss: bool = False  # It is that of a model of transformers, which is a mean over its labels.
    has_own_step: bool = False  # A trainer's step has code of the script's that `loss` does not run.
    uploads_to: str = ""  # describes the trainer's settings for the Hub
    # Only the comparison with a job uses these (`outline.py`):
    is_seeded: bool = True  # The seed is the same in every process.
    seeds_its_model: bool = False  # with a seed that may not be `seed`
    has_own_weights: bool = True  # Otherwise it takes those of the job, whatever it has loaded.
    devices: int = 1  # among which each rank divides its micro-batch
    options: Mapping[str, str] = field(default_factory=dict)  # further settings that the list of jobs shows
    configuration: Mapping[str, str] = field(default_factory=dict)  # those that it does not show
    local: Mapping[str, Any] = field(default_factory=dict)  # the machine's own, which may explain an argument
    precision: str = ""
    adapts_batch: bool = False
    holds: Mapping[str, Any] = field(default_factory=dict)  # further objects that the training can read
    draws: Callable[[], Any] | None = None  # the function behind the loader, if that returns random batches
    loss: Callable[[Any], Any] | None = None  # computes the training loss of a batch

    @property
    def order_seed(self) -> int:
        """A stream is read before the job's seed is known, so all unseeded scripts read it with the same one."""
        if self.is_seeded:
            return self.seed
        # The host learns this value, and must not learn the seed that torch has drawn for a site.
        if self.own_data or is_stream(plain_loader(self.loader)):
            return 0
        return self.seed

    @property
    def epoch_batches(self) -> int:
        """The micro-batches of an epoch, or 0 for a stream without a length."""
        try:
            return self.limit or max(1, len(self.loader))
        except TypeError, NotImplementedError:
            return 0

    @property
    def epoch_steps(self) -> int:
        return -(-self.epoch_batches // self.accumulation)
