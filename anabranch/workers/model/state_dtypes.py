"""Chooses the dtypes in which an optimizer loads its state."""

from contextlib import AbstractContextManager, nullcontext

import torch


def loading_dtypes(*, preserve: bool) -> AbstractContextManager[object]:
    """Let `Optimizer.load_state_dict` keep the dtypes of the state, or cast it to those of the parameters.

    Older releases of torch have no such choice, and always cast.
    """
    choose = getattr(torch.optim, "preserve_state_dtype_on_load", None)
    return choose(preserve) if choose else nullcontext()
