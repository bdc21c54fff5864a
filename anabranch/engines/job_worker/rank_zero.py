"""Gives all ranks of a worker access to the run, to which only rank 0 is connected."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from anabranch.engines.facts import JobFacts
from anabranch.engines.host_client import HostClient
from anabranch.engines.job_worker.admission import Admission
from anabranch.workers.common.notes import is_rank_0
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.participation import Participation


class RankZero:
    """Runs a function on rank 0, and returns its result on every rank.

    With several ranks, each method but `propose` is a collective operation, so all ranks must call it.

    Attributes:
        client: The connection to the job. It is None on the other ranks, and also if the run had already stopped.
    """

    def __init__(self, session: Participation, admission: Admission) -> None:
        self._session = session
        self._admission = admission
        self.client = admission.client

    @property
    def facts(self) -> JobFacts:
        """The job's facts, which exist only on rank 0."""
        return self._admission.facts

    def run[T](self, function: Callable[[], T]) -> T:
        return self.with_controls(lambda _: function())

    def with_controls[T](self, function: Callable[[Controls], T]) -> T:
        return self._session._on_rank_0(function)

    def with_client[T](self, function: Callable[[HostClient], T]) -> T:
        def call() -> T:
            assert self.client is not None
            return function(self.client)

        return self.run(call)

    def known(self, key: str) -> Any:
        """Return the job's value of a fact, or None if it has none yet."""
        return self.run(lambda: self.facts.known(key))

    def agree(self, key: str, value: Any, *, comparable_only: bool = False) -> Any:
        """Return the first value that any worker has given for this fact."""
        return self.run(lambda: self.facts.agree(key, value, comparable_only=comparable_only))

    def propose(self, key: str, value: Any) -> None:
        """Offer a value for this fact, without waiting for the run or for the other ranks."""
        if is_rank_0():
            self.facts.propose(key, value)
