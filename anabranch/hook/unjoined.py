"""Tells a launched program at its first optimizer step that it has not joined the run.

The program continues, because the step may belong to a probe such as a rate finder. This module is imported while
torch still is, so it needs only the standard library.
"""

from __future__ import annotations

import os
import sys
from types import ModuleType

from anabranch.hook import trainers

MESSAGE = """\
anabranch: this program makes optimizer steps without having joined the run, so each worker makes them alone. That \
is right for a probe, such as a rate finder before a Trainer or `anabranch.share`. If this loop is the training \
itself, stop it, and launch it with --loss mean or --loss sum (docs/guides/unchanged-loop.md).
"""


def watch(optimizers: ModuleType, *, is_declared: bool) -> None:
    """Check at the first optimizer step. `optimizers` is the module `torch.optim.optimizer`.

    A loop whose loss `is_declared` gets other messages (`frontends/unchanged_loop/`).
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
