"""Refuses a script that has a scheduler or a moving average and has not passed it to `share`.

Either would follow one worker's own steps, and nothing else would reveal that the model is wrong.
"""

from __future__ import annotations

import gc
import re
from collections.abc import Iterator
from typing import Any

from anabranch.errors import UsageError
from anabranch.workers.loop.averages import pairs
from anabranch.workers.loop.plan import Plan
from anabranch.workers.model.optimizer_copies import inner

_SCHEDULER = re.compile("Scheduler|Plateau")
_AVERAGE = re.compile("AveragedModel|MovingAverage|EMA|Ema(?![a-z])")


def check_nothing_is_forgotten(plan: Plan) -> None:
    if any(_problems(plan)):
        gc.collect()  # A rate finder may have left its scheduler behind.
        for problem in _problems(plan):
            raise UsageError(problem)


def _problems(plan: Plan) -> Iterator[str]:
    ours = [inner(optimizer) for optimizer in plan.optimizers]
    for found in _instances(_SCHEDULER) if plan.schedulers is None else ():
        if any(inner(vars(found).get("optimizer", found)) is optimizer for optimizer in ours):
            yield (
                f"the optimizer has a {type(found).__name__}, which must follow the job's steps: pass it to share as "
                "scheduler=, or pass scheduler=[] if the loop does not use it"
            )
    for found in _instances(_AVERAGE) if plan.averages is None else ():
        if pairs(found, plan.model):
            yield (
                f"the script has a moving average of the model ({type(found).__name__}), which would differ between "
                "workers: pass it to share as ema=, or pass ema=[] if the loop does not update it"
            )


def _instances(names: re.Pattern[str]) -> Iterator[Any]:
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if any(names.search(base.__name__) for base in kind.__mro__)}
    return (one for one in objects if type(one) in kinds and hasattr(one, "__dict__"))
