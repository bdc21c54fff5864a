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
probe before the training, such as a rate finder, stop it and change its loop (docs/training-loop.md):

    job = anabranch.share(model, optimizer, loader, epochs=EPOCHS, scheduler=scheduler)
    for epoch in job.epochs():
        for batch in job.batches():
"""


def watch(optimizers: ModuleType) -> None:
    """Check at the first optimizer step. `optimizers` is the module `torch.optim.optimizer`."""
    has_checked = False

    def check(*_: object) -> None:
        nonlocal has_checked
        if has_checked or sys.modules["torch"].compiler.is_compiling():
            return
        has_checked = True
        if not trainers.is_this_process_listed() and os.environ.get("RANK", "0") == "0" and sys.stderr is not None:
            sys.stderr.write(f"{MESSAGE}\n")
            sys.stderr.flush()

    optimizers.register_optimizer_step_post_hook(check)
