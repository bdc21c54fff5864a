"""Tells a launched program at its first optimizer step that it has not joined the run.

The program continues, because the step may belong to a probe such as a rate finder. This module is imported while
torch still is, so it needs only the standard library.
"""

from __future__ import annotations

import os
import sys
from types import ModuleType

from anabranch.launch.hook import trainers

MESSAGE = """\
anabranch: this program makes optimizer steps without having joined the run, so it trains alone. Unless this is a \
probe before the training, such as a rate finder, stop it and say how its loss combines the examples of a batch:

    anabranch launch --loss mean ...   # It is their mean, as with the defaults of torch's losses.
    anabranch launch --loss sum ...    # It is their sum.

Use neither if the examples depend on each other, as with in-batch negatives, a contrastive or ranking loss, class \
weights, or a Dice score of the whole batch, or if the schedule counts examples or tokens instead of steps. Such \
batches must stay whole, for which the loop needs `anabranch.share` (docs/training-loop.md).
"""


def watch(optimizers: ModuleType, *, is_declared: bool) -> None:
    """Check at the first optimizer step. `optimizers` is the module `torch.optim.optimizer`.

    A loop whose loss `is_declared` gets other messages (`frontends/every_step/`).
    """
    has_checked = False

    def check(*_: object) -> None:
        nonlocal has_checked
        if has_checked or sys.modules["torch"].compiler.is_compiling():
            return
        has_checked = True
        if is_declared or trainers.is_this_process_listed():
            return
        if os.environ.get("RANK", "0") == "0" and sys.stderr is not None:
            sys.stderr.write(f"{MESSAGE}\n")
            sys.stderr.flush()

    optimizers.register_optimizer_step_post_hook(check)
