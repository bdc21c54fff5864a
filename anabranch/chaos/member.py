"""A worker of a chaos fleet, without torch: `python -m anabranch.chaos.member NAME STEP_S`.

The URL is in the environment. It ends with the run, or with its parent. SIGUSR1 makes its parameters non-finite.
"""

from __future__ import annotations

import os
import signal
import sys

import numpy as np

from anabranch._util.loops import run_async
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.workers.member.synthetic import NumpyStore, Pace, SyntheticWorker, decay

TOKENS = 64  # per step


class PoisonedStep:
    """A chaos test's simulated training step, which makes the parameters non-finite when it is told to."""

    def __init__(self) -> None:
        self.next = False

    def __call__(self, store: NumpyStore, step: int) -> float | None:
        if self.next:
            self.next = False
            for theta in store.theta:
                theta[0] = np.nan
        return decay(store, step)


def main(name: str, step_s: str) -> None:
    train = PoisonedStep()
    signal.signal(signal.SIGUSR1, lambda *_: setattr(train, "next", True))
    pace = Pace(step_s=float(step_s), tokens=TOKENS)
    run_async(SyntheticWorker(RunUrl.parse(os.environ[URL_VARIABLE]), name, pace, train=train).run())


if __name__ == "__main__":
    main(*sys.argv[1:])
