"""The parts of a session that a job (`engines/`) drives between two steps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

from anabranch.merge.fragments import Layout
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import Claim
from anabranch.workers.member.client import Client
from anabranch.workers.model.attached_states import AttachedStates
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.session.background import Background
from anabranch.workers.session.membership import Membership
from anabranch.workers.session.step_timer import StepTimer


class WeightWatch(Protocol):
    """The part of `WeightChecks` that a job needs."""

    @property
    def step_began_with_loaded_weights(self) -> bool: ...
    def script_has_replaced_weights(self) -> bool: ...
    def take_discarded_load(self) -> bool: ...
    def accept_small_writes(self) -> None: ...
    def watch_own_writes(self) -> None: ...
    def own_writes(self) -> str: ...
    def after_step(self) -> None: ...
    def after_adoption(self) -> None: ...
    def look_for_unsynchronized(self) -> None: ...


class Controls(NamedTuple):
    """The internals of a session that a job may use between two steps, on rank 0 and in the training thread."""

    membership: Membership
    move: Callable[[RunUrl, bool], None]  # joins another run, given whether this worker supplies its model
    stopped: Callable[[], str | None]  # as `Participation.stopped`
    await_data: Callable[[bool], bool]  # runs a step boundary, given whether the worker is idle; False: stop waiting
    timer: StepTimer
    count_passed_step: Callable[[], None]  # counts that time as training, although it has changed no weight
    holding_weights: Callable[[], AbstractContextManager[None]]  # as `StepBoundary.held`
    load_final: Callable[[float, Claim | None], None]  # loads the global or a published model within a time limit
    follow_versions: Callable[[bool], None]  # as `StepBoundary.follow_versions`
    note_warm_start: Callable[[], None]  # The optimizers have a peer's state, and need no warm-up.
    attached: AttachedStates  # what a peer gets together with that state
    rests: bool  # whether the worker idles between its steps, for a duty cycle or for inference
    has_precise_base: Callable[[], bool]  # as `LocalModel.has_precise_base`
    show_exact: Callable[[float], None]  # as `LocalModel.show_exact`, within a time limit
    weight_checks: WeightWatch
    store: TorchStore | None
    layout: Layout | None
    initial_step: int | None  # of the run's initial model, if its worker has named one

    @property
    def client(self) -> Client:
        """`move` replaces the client and its thread."""
        return self.membership.client

    @property
    def background(self) -> Background:
        return self.membership.background
