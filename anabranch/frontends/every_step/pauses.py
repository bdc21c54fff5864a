"""Gives the model the merged weights whenever the script evaluates or saves, since any such moment may be its last.

The worker waits until all others have reached the same position and their work is merged. For an evaluation, it then
shows the rounded global weights that it holds anyway. For a save, it downloads the exact ones.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch.autograd.grad_mode import _unsafe_preserve_version_counter

from anabranch.errors import AnabranchError
from anabranch.frontends.every_step.link import RunLink
from anabranch.job.host_client import RESULT_TIMEOUT_S
from anabranch.workers.common.torch_versions import has_torch
from anabranch.workers.session.controls import Controls

log = logging.getLogger("anabranch.worker")

SILENCE_S = 300.0  # without news from the run, after which the script continues with its own weights
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by their bytes


@contextmanager
def writing_weights(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """The script may be in inference mode, or hold a graph whose backward pass would notice the new weights."""
    with torch.inference_mode(False), ExitStack() as stack:
        if has_torch((2, 7)):
            stack.enter_context(_unsafe_preserve_version_counter(tuple(parameters)))
        else:
            for parameter in parameters:
                stack.enter_context(_unsafe_preserve_version_counter(parameter))
        yield


class Pauses:
    """Call `begin` at each sign, and `end` before the next optimizer step.

    Attributes:
        is_paused: Whether a pause has begun, and not ended.
        is_merged: Whether the model has got the merged weights in this pause.
        waited_s: The time that all pauses have taken from the script.
    """

    def __init__(self, controls: Controls, link: RunLink) -> None:
        assert controls.store is not None
        assert controls.layout is not None
        self.is_paused = False
        self.is_merged = False
        self.waited_s = 0.0
        self._controls = controls
        self._link = link
        self._store = controls.store
        self._fragments = range(len(controls.layout.fragments))
        self._is_exact = False
        self._checksums: list[list[int]] = []  # of the weights that this pause has written

    def begin(self, position: int, *, exact: bool) -> None:
        """Weights that the script has put into the model, such as their moving average, stay as they are."""
        began = time.monotonic()
        self.is_paused = True
        if not self.is_merged and not self._controls.weight_checks.script_has_replaced_weights():
            self._link.set_evaluating(is_evaluating=False)
            with writing_weights(self._store.parameters):
                self._merge(position)
        if exact and self.is_merged and not self._is_exact and not self.has_other_weights():
            with writing_weights(self._store.parameters):
                self._show_exact()
        self._link.set_evaluating(is_evaluating=True)
        self.waited_s += time.monotonic() - began

    def has_other_weights(self) -> bool:
        """Whether the script has changed the merged weights."""
        return self.is_merged and self._checksum() not in self._checksums

    def end(self) -> None:
        if self._is_exact:
            with writing_weights(self._store.parameters):
                self.show_base()
        self.is_paused = False
        self.is_merged = False
        self._is_exact = False
        self._checksums.clear()
        self._link.set_evaluating(is_evaluating=False)

    def show_base(self) -> None:
        """Drop whatever sets this model apart from the global one. It must have no unmerged work."""
        for fragment in self._fragments:
            self._store.reset(fragment)
        self._controls.weight_checks.after_adoption()

    def _merge(self, position: int) -> None:
        link = self._link
        latest = link.news
        heard_at = time.monotonic()

        def is_silent() -> bool:
            return time.monotonic() - heard_at > SILENCE_S

        def is_merged_or_futile() -> bool:
            nonlocal latest, heard_at
            news = link.news
            if news is not latest:
                latest = news
                heard_at = time.monotonic()
            is_reached = news.merged >= position or news.position > position or news.decider is None
            if link.has_weights and (news.stage == "trained" or (is_reached and not link.has_unmerged_work)):
                return True
            return self._controls.client.paused or is_silent()

        link.wait(is_merged_or_futile)
        if link.has_unmerged_work or not link.has_weights:
            log.warning("the run has not merged the last steps, so the script continues with its own weights")
            return
        link.wait(lambda: link.has_versions(latest.versions) or is_silent())
        self.show_base()
        self.is_merged = True
        self._checksums.append(self._checksum())

    def _show_exact(self) -> None:
        self._is_exact = True
        try:
            self._controls.show_exact(RESULT_TIMEOUT_S)
        except AnabranchError as error:
            log.warning("the script gets the merged weights rounded to bfloat16, because %s", error)
            self.show_base()
        self._controls.weight_checks.after_adoption()
        self._checksums.append(self._checksum())

    @torch.no_grad()
    def _checksum(self) -> list[int]:
        """Sum the bits as integers, which gives the same result after the script has moved its model to the CPU."""
        sums = []
        for parameter in self._store.parameters:
            integers = _INTEGERS[min(8, parameter.element_size())]
            sums.append(parameter.view(integers).sum(dtype=integers).long())
        return torch.stack([one.to(sums[0].device) for one in sums]).tolist()
