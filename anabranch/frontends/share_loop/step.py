"""One pass through the body of a shared loop."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class LoopStep:
    """Describes one pass through the body of a `share` loop, which is a real step or a rehearsal."""

    number: int  # the job's steps before it
    advances: bool  # Otherwise this worker is ahead of the job, and the number comes again.
    is_rehearsal: bool  # It changes no weights, and only lets the script pass a point that it must not skip.
    is_marked: bool  # The script may evaluate or save in it.
    follows: bool  # This worker's last pass had the number before it.
    micro_batches: int
    is_summed: bool = False  # Unless it is a rehearsal, this worker makes it in lockstep with the others.
    # Two kinds of rehearsals only examine the script:
    repeats: bool = False  # the pass before it (`guards/settings.py`)
    probe_factor: float | None = None  # on its gradients (`normalization.py`)

    @property
    def is_probe(self) -> bool:
        return self.repeats or self.probe_factor is not None
