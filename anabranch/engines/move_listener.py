"""Answers `launch --on` when it moves the host, and finds the new one. `hook/host_move.py` has their files."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress

from anabranch.engines.history import own_folder
from anabranch.errors import AnabranchError
from anabranch.hook import host_move
from anabranch.hook.host_move import Destination, Question, WeightsReport
from anabranch.workers.session.controls import Controls

LISTEN_S = 0.25
POLL_S = 0.02


class MoveListener:
    """A thread that reports this worker's progress when the launcher moves the host, until it or `stack` closes.

    It is a thread because the script may be in a long evaluation, so `report` must touch no tensor. Once the worker
    `must_move`, the training thread calls `follow` at a moment when the weights may change.
    """

    def __init__(self, controls: Controls, report: Callable[[], WeightsReport], stack: ExitStack) -> None:
        self._controls = controls
        self._report = report
        self._own_folder = own_folder()
        self._is_closed = threading.Event()
        destination = host_move.destination(self._own_folder)
        self._host_number = 0 if destination is None else destination.host_number  # which it has joined, or joins
        self._question = Question(self._host_number)  # the latest move
        self._thread = threading.Thread(target=self._answer_launcher, name="anabranch host move", daemon=True)
        if self._own_folder:
            self._thread.start()
        stack.callback(self.close)

    @property
    def must_move(self) -> bool:
        return self._question.host_number > self._host_number

    @property
    def is_planned(self) -> bool:
        """Whether the former host still runs."""
        return self._question.is_planned

    def close(self) -> None:
        self._is_closed.set()
        if self._thread.is_alive():
            self._thread.join()

    def _answer_launcher(self) -> None:
        while not self._is_closed.wait(LISTEN_S):
            with suppress(OSError):  # The launcher ends a script that does not answer.
                question = host_move.read_question(self._own_folder)
                self._question = max(self._question, question or self._question)
                client = self._controls.client
                if self.must_move:
                    client.is_host_lost = True
                if question is not None:
                    host_move.answer(self._own_folder, self._report())

    def destination(self) -> Destination | None:
        """Return the host of the latest move, once it is known."""
        destination = host_move.destination(self._own_folder)
        if destination is None or destination.host_number < self._question.host_number:
            return None
        return destination

    def follow(self, join: Callable[[Destination], None]) -> bool:
        """Wait for the new host, and `join` it. Return False if the worker must stop before it knows that host.

        Raises:
            AnabranchError: The worker has left the former host, and cannot continue on the new one.
        """
        while self.must_move:  # The new host may be lost in turn, before this worker has arrived.
            destination = self.destination()
            if destination is None:
                if self._controls.stopped():
                    return False
                time.sleep(POLL_S)
                continue
            self._host_number = destination.host_number
            try:
                join(destination)
            except AnabranchError:
                if not self.must_move:
                    raise
        return True
