"""In the brief run of `launch --estimate`, a loop's only worker behaves as if it had a partner.

Only then does it time its slices and repetitions, and meet the obstacles that those reveal.
"""

from __future__ import annotations

import math

from anabranch.engines.brief_parts import BriefPhases
from anabranch.frontends.unchanged_loop.dealing import Turns
from anabranch.frontends.unchanged_loop.link import RunLink
from anabranch.frontends.unchanged_loop.slicing.slices import SliceLimits
from anabranch.hook.brief import brief_run

_PARTNER = -1
_SLICED_PHASES = (1, 2)
_CAUTIOUS_TURNS = Turns((True, False), passes=math.sqrt(2))  # A longer stride would have to be earned.


class BriefPartner:
    """Makes the only worker of `launch --estimate` behave as if it had a partner, to time divided work."""

    def __init__(self, link: RunLink, limits: SliceLimits) -> None:
        self._link = link
        self._limits = limits
        self._phases = BriefPhases()
        self._noted_phase = -1

    def after_step(self, position: int, revealed_batches: int, *, can_slice: bool, can_repeat: bool) -> None:
        """Imagine the slices or turns that the brief run's present phase is to measure."""
        limits = self._limits
        self._phases.count_step()
        phase = self._phases.number
        if phase != self._noted_phase and revealed_batches:
            self._noted_phase = phase
            brief_run.note(revealed_batches=revealed_batches)
        if phase in _SLICED_PHASES and can_slice and 2 * limits.least <= limits.batch:
            half = max(limits.least, limits.batch // 2 // limits.grain * limits.grain)
            self._link.imagined = {"part": half, "others": {_PARTNER: position}}
        elif phase and can_repeat:
            self._link.imagined = {"turns": _CAUTIOUS_TURNS}
        else:
            self._link.imagined = {}
