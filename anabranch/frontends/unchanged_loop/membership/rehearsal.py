"""Lets a spare run a script that must not get repetitions. It trains a copy of its own, which the job never gets.

The script thus sees nothing but real values, and its optimizer is ready if the spare must take over.
"""

from __future__ import annotations

import time
from contextlib import AbstractContextManager, nullcontext

from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.pauses import Pauses

OWN_COPY_S = 5.0  # The copy is replaced after so long, since the versions wait in memory meanwhile.


class Rehearsal:
    """Lets a spare worker train a private copy of the weights, which the job never gets.

    Call `before_step` before each rehearsed step, and `after_step` once the weights may change after it.
    """

    def __init__(self, admitted: Admitted, pauses: Pauses) -> None:
        self._session = admitted.session
        self._controls = admitted.controls
        self._link = admitted.link
        self._pauses = pauses
        self._since: float | None = None

    @property
    def has_own_copy(self) -> bool:
        return self._since is not None

    def before_step(self) -> None:
        if self._since is None:
            self._link.wait(lambda: not self._link.has_unmerged_work or self._link.status.stage != "training")
            self._since = time.monotonic()

    def keeping_copy(self) -> AbstractContextManager[None]:
        """A version's change would add the same progress to the copy a second time."""
        if self.has_own_copy:
            return self._controls.holding_weights()
        return nullcontext()

    def after_step(self) -> None:
        if self._since is None:
            return
        if self._link.status.part or not self._link.has_weights or time.monotonic() - self._since > OWN_COPY_S:
            self.drop_copy()

    def drop_copy(self) -> None:
        """Give the model the job's latest weights."""
        self._session.skip()
        self._pauses.show_base()
        self._since = None
