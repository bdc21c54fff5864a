"""Describes a trainer that generates a group of completions for each prompt, as GRPO and RLOO do.

Such a job's items are prompts, so a worker's part of a step always consists of whole groups.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch.utils.data import DataLoader


@dataclass(frozen=True)
class Groups:
    """How a GRPO or RLOO trainer groups its generated completions by prompt.

    With `reuse`, one step of the job is a generation together with all optimizer steps that train on it.
    """

    loader: DataLoader[Any]  # draws each prompt once, in batches of one generation
    per_step: int  # generations in one optimizer step
    reuse: int  # optimizer steps that train on one generation
    grain: int  # A part of a generation has a multiple of so many prompts.
    why: str = ""  # the reason if that is the whole generation
    is_known: bool = True  # The trainer's code is its library's own.

    @property
    def batch(self) -> int:
        return (self.loader.batch_size or 1) * self.per_step
