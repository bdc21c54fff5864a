"""The fixed factors of a job whose merges restore the norm of one worker's update.

They apply where `scaling.py` cannot: to sites with their own data, to a merge rule that the user has named, and to
optimizers that cannot be tried.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from anabranch.engines.optimizer.scaling import Factors
from anabranch.workers.model.optimizer_copies import has_hooks, inner

ADAM = re.compile(r"(Fused|Paged)?AdamW?(\d+bit)?")  # class names in torch, Apex, bitsandbytes and torchao
MAX_LIMIT = 8.0  # Beyond this factor, a slow worker would hardly clip at all.


def fixed_factors(optimizer: object, part: int, batch: int) -> Factors:
    """SGD's update grows with a part's noise, which would act as a higher rate. Adam divides the noise out."""
    if isinstance(optimizer, torch.optim.SGD):
        return Factors(rate=math.sqrt(min(1.0, part / batch)))
    if part and is_adam(optimizer):
        return Factors(limit=min(MAX_LIMIT, max(1.0, batch / part)))
    return Factors()


def can_boost(optimizers: Sequence[Any], synchronized: Iterable[torch.Tensor]) -> bool:
    """Whether a larger rate lengthens the whole update in proportion, so that dividing the update undoes it.

    That fails for a weight that no optimizer trains, such as a moving average. Only Adam was measured.
    """
    plain = [inner(optimizer) for optimizer in optimizers]
    groups = [group for optimizer in plain for group in optimizer.param_groups]
    trained = {id(parameter) for group in groups if group.get("lr") is not None for parameter in group["params"]}
    are_adam = all(has_hooks(optimizer) and is_adam(optimizer) for optimizer in plain)
    return are_adam and all(id(parameter) in trained for parameter in synchronized)


def is_adam(optimizer: object) -> bool:
    return ADAM.fullmatch(type(optimizer).__name__) is not None
