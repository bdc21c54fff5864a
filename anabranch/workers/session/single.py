"""The session of a single process. The training thread never blocks on the network.

A session has two threads. The *training thread* is the script's own, and is the only one that changes the model. The
*I/O thread* (`background.py`) runs the member's `Client`, which owns all connections. They meet in the `Learner`.

`Session` only orders the work of its parts, all of which run in the training thread:

    start   `Arrival` waits for the admission and the global model
    step    `DeviceReads` waits for the accelerator if it must, and `StepTimer` counts the training time
            `WeightChecks` looks for weights that the script has replaced
            `StepBoundary` adopts new versions and answers calls
            `Rests` idles, for a duty cycle or for inference requests
    close   `Departure` sends the last contributions, leaves, and loads the latest global model

The parts share the `LocalModel` and the `Membership`. Other threads may call only `hurry`, `abandon` and `figures`.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Literal, Self, SupportsInt, cast

import torch

from anabranch.errors import LayoutMismatch, MemberRefused, UsageError
from anabranch.hook.options import with_launch_options
from anabranch.merge.fragments import Layout
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.protocol.messages import BEGUN_STEPS, LABEL_LIMIT, MAX_LOGGED, MAX_TOKENS, JobStatus
from anabranch.queue.protocol.records import RunRecord
from anabranch.serving.readings import Source
from anabranch.spec import RunSpec
from anabranch.workers.common.arguments import STEP_TOKENS, one_value, real, whole
from anabranch.workers.common.notice import ShutdownNotice
from anabranch.workers.data.datasets import Shards
from anabranch.workers.data.trace import TrainingTrace
from anabranch.workers.member.client import DRAINED_LEAVE_S, LEAVE_S, Client
from anabranch.workers.member.registration import Identity, name_for
from anabranch.workers.member.steps.data_ranges import DataFeed
from anabranch.workers.member.updates.packed import PackedParameters
from anabranch.workers.member.versions.adoption import ParameterStore
from anabranch.workers.member.versions.final_model import FINAL_S
from anabranch.workers.model.adapter_guards import guard_adapters
from anabranch.workers.model.comparison import allows_differences
from anabranch.workers.model.optimizer_copies import OnAdopt, Optimizers, adopter_for, as_one, optimizers_of
from anabranch.workers.model.selection import AlsoSync, report, select
from anabranch.workers.model.store_choice import load_kernels
from anabranch.workers.model.tensors import trainable
from anabranch.workers.session.arrival import Arrival
from anabranch.workers.session.background import EXTRA_S
from anabranch.workers.session.batches import feed_for, own_batches, shared_batches
from anabranch.workers.session.boundary import StepBoundary
from anabranch.workers.session.checkpoint_evaluation import Measures, answer_request, quantization_of
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.device_reads import DeviceReads
from anabranch.workers.session.generators import new_data_seed
from anabranch.workers.session.leaving import Departure
from anabranch.workers.session.local_model import LocalModel
from anabranch.workers.session.membership import NOT_JOINED, Membership
from anabranch.workers.session.participation import Companion, Participation
from anabranch.workers.session.rests import Rests
from anabranch.workers.session.step_timer import StepTimer
from anabranch.workers.session.weight_checks import WeightChecks

log = logging.getLogger("anabranch.worker")


class Session(Participation):
    """The `Participation` of a single process, with additional methods for evaluators.

    Prefer `join`, which also documents the arguments not listed here. The constructor does not connect; `start` does.

    Args:
        role: `"worker"`, or `"evaluator"` for a member that never contributes.
        device: The device name shown on the status page.
        can_init: Whether this model may become the run's initial model.
        task: The task's name, if `anabranch worker` built the model.
        companion: Internal hooks for other ranks, called in the training thread.
        diary: Records a training trace for `anabranch replay train`.
        measures: Internal functions with which this member evaluates the run's checkpoints.
        head_start: Internal. The session may begin while the initial model is uploaded, because a job follows.
        exact_tensors: Internal. If this model becomes the run's, its small tensors are never rounded.
        float32_base: Internal. If this model becomes the run's, all workers hold its weights in float32.

    Raises:
        UsageError: An argument is invalid.
    """

    cold: bool = False
    layout: Layout | None = None  # set on joining

    def __init__(
        self,
        url: str | RunUrl | None,
        model: torch.nn.Module,
        optimizer: Optimizers = None,
        *,
        name: str | None = None,
        label: str = "",
        role: Literal["worker", "evaluator"] = "worker",
        device: str = "",
        duty: float = 1.0,
        offload_base: bool = False,
        warm_start: bool = False,
        timeout_s: float = math.inf,
        on_adopt: OnAdopt | None = None,
        can_init: bool = True,
        task: str = "",
        companion: Companion | None = None,
        diary: TrainingTrace | None = None,
        serving: Source | None = None,
        measures: Measures | None = None,
        also_sync: AlsoSync | None = None,
        processor: object = None,
        allow_differences: bool = False,
        step: int | None = None,
        head_start: bool = False,
        exact_tensors: bool = False,
        float32_base: bool = False,
    ) -> None:
        optimizers = optimizers_of(optimizer)
        if warm_start and not optimizers:
            raise UsageError("warm_start=True requires the optimizer argument")
        duty = real("duty", duty, above=0, most=1)
        self._model = model
        self._optimizers = optimizers
        self.optimizer = as_one(optimizers)
        companion = companion or Companion()
        self._on_adopt = on_adopt
        self._measures = measures
        self._data_seed: int | None = None
        self._feed: DataFeed | None = None
        self.notice = ShutdownNotice(self.hurry)

        # A task's model is rebuilt for samples and replays, which know only its trainable parameters.
        selection = companion.selection or select(model, optimizers, also_sync, shares=not task)
        lenient = allows_differences(allow_differences)
        local = LocalModel(
            selection, optimizers, companion, offload_base, processor, lenient, step, exact_tensors, float32_base
        )
        local.is_of_task = bool(task)
        self._local = local

        if not isinstance(url, RunUrl):
            url = RunUrl.parse(url or os.environ.get(URL_VARIABLE, ""))
        name = name_for(url, name, role)
        evaluates = measures is not None
        identity = Identity(name, label, role, device, can_init, task, evaluates, quantization_of(model), step or 0)
        new_client = partial(
            Client,
            url,
            identity,
            warm_start=warm_start,
            serving=serving,
            description=local.description if can_init else None,
            server_wait_s=_server_wait_s(timeout_s),
            has_own_weights=can_init,
            may_start_ahead=head_start,
        )
        membership = Membership(new_client, self._prepare)
        self._membership = membership

        yields = serving is not None and serving.yields
        self._new_rests = partial(Rests, duty, wake=membership.wake, boundary=self._idle_boundary, yields=yields)
        self._rests = self._new_rests(membership.client.vitals)
        self._timer = StepTimer()
        self._device_reads = DeviceReads(waits_every_step=duty < 1 or yields, checks_every_version=diary is not None)
        self._weight_checks = WeightChecks(membership, local)
        self._arrival = Arrival(membership, local, timeout_s, self.poll, stopped=lambda: self.stopped)
        self._boundary = StepBoundary(
            membership,
            local,
            self._arrival,
            self._weight_checks,
            diary,
            is_warming_up=lambda: self.warmup_factor < 1.0,
            on_warm_start=self._on_warm_start,
        )
        self._departure = Departure(membership, local, self._boundary, self._weight_checks, self.notice)

    @property
    def _client(self) -> Client:
        return self._membership.client

    # --- lifecycle ----------------------------------------------------------------------------------------

    def start(self) -> Self:
        try:
            self._join()
        except BaseException as error:  # including Ctrl-C: a notebook stays alive, and the run would wait for it
            self._membership.background.end(f"joining ended: {type(error).__name__}", EXTRA_S)
            raise
        return self

    def _join(self) -> None:
        deadline = time.monotonic() + self._arrival.timeout_s
        local = self._local
        if self.optimizer is None and self._on_adopt is None and self._client.identity.role == "worker":
            log.info("no optimizer was given: any parameter copies that it keeps will not receive global updates")
        parameters = {name: p for name, p in trainable(local.selection) if p.requires_grad}
        local.adopter = local.companion.adopter or adopter_for(parameters, local.optimizers, self._on_adopt)
        guard_adapters(self._model)

        self.cold = True  # It is reset below if the run has not trained yet.
        self._await_admission(deadline)
        client = self._client
        is_ahead = client.current is not None and not client.current.has_model
        self._boundary.joined(is_ahead=is_ahead)
        if not is_ahead:
            self._arrival.compare_with_initial_model(self.poll)
            self._load_kernels()
        report(local.selection)
        client.waiting.over()
        if client.current is None and client.job is not None:  # The run has stopped after its job.
            self._boundary.load_final(FINAL_S)
        self.cold = self.cold and (self.tokens > 0 or _has_trained(client.job))

        incarnation = client.current  # None if the run has stopped
        # The token count tells restarts apart where a restored run gives out an incarnation number again.
        self._data_seed = new_data_seed(
            self.name, self.tokens, incarnation and (incarnation.record.spec.seed, incarnation.number)
        )
        self._arrival.await_warm_start(is_cold=lambda: self.cold)
        self._weight_checks.begin()
        self._timer.begin()

    def _await_admission(self, deadline: float) -> None:
        try:
            self._arrival.await_admission(deadline)
        except LayoutMismatch:
            if not self._local.joined_before_model or self._local.companion.has_shares:
                raise
            # Another member has supplied the model meanwhile, and may have selected other frozen tensors.
            self._membership.background.end("joining again with the run's tensors", EXTRA_S)
            self._membership.renew()
            self._rests = self._new_rests(self._client.vitals)
            self._arrival.await_admission(deadline)

    def _move(self, url: RunUrl, supplies_model: bool) -> None:
        """Join another run in place of one whose host is lost, and wait until the model has that run's weights."""
        identity = replace(self._client.identity, can_init=supplies_model)
        new_client = partial(Client, url, identity, description=self._local.description, has_own_weights=True)
        self._membership.move(new_client, self._local.prepare_again)
        self._rests = self._new_rests(self._client.vitals)
        self._arrival.await_admission(time.monotonic() + self._arrival.timeout_s)
        self._timer.restart_step()

    def _prepare(self, record: RunRecord) -> tuple[ParameterStore, Layout]:
        """Build the parameter store for this run. The I/O thread calls this while the training thread waits."""
        store, self.layout = self._local.prepare(record)
        return store, self.layout

    def _load_kernels(self) -> None:
        if self.layout is not None:
            load_kernels(self.layout)

    def _on_warm_start(self) -> None:
        self.cold = False

    def _default_drain_s(self) -> float:
        return DRAINED_LEAVE_S if self._client.is_drained and self.notice.reason is None else LEAVE_S

    def _close(self, reason: str, drain_s: float, final_s: float, *, contribute: bool) -> None:
        self._departure.close(reason, drain_s, final_s, contribute=contribute)

    def abandon(self, reason: str, drain_s: float) -> bool:
        return self._departure.abandon(reason, drain_s)

    def hurry(self) -> None:
        self._rests.hurry()

    def __enter__(self) -> Self:
        if self._membership.background.is_open:
            return self
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close(self.stopped or "done")
            return
        try:
            self.close(type(error).__name__, contribute=False)  # Its text may quote a row, a path or a secret.
        except Exception:
            log.warning("the session could not be closed cleanly", exc_info=True)  # do not mask `error`

    # --- training -----------------------------------------------------------------------------------------

    def step(self, tokens: SupportsInt, loss: torch.Tensor | float | None = None) -> None:
        count = whole("tokens", tokens, most=STEP_TOKENS)
        loss = one_value("loss", loss)
        membership = self._membership
        membership.background.check()
        if not self._steps:  # After a head start, an accelerator works on its first step meanwhile.
            self._load_kernels()

        store = self._local.store
        if store is not None:
            loss = self._device_reads.wait(store, membership.incarnation().learner, loss)
        vitals = membership.client.vitals
        trained_s = self._timer.count_training(vitals, time.monotonic())
        self._count_tokens(count)
        self._steps += 1
        self._weight_checks.after_step()
        if store is not None:
            store.placement.stepped()
        new_loss = self._device_reads.read_loss(loss, time.monotonic())
        if new_loss is not None:
            vitals.loss = new_loss
        vitals.learning_rate = _learning_rate(self.optimizer)
        self._timer.trained_s = trained_s

        boundary_at = time.monotonic()
        self._boundary.run(trained_s)
        self._timer.exchanged_s = time.monotonic() - boundary_at
        self._rests.rest(trained_s, first=self._steps == 1)
        self._timer.count_step(vitals)
        membership.report_soon()
        self._evaluate_if_asked()

    def _count_tokens(self, tokens: int) -> None:
        ledger = self._membership.incarnation().ledger
        held = ledger.max_tokens_since_base()
        if held + tokens > STEP_TOKENS:
            raise UsageError(
                f"tokens = {tokens:,}: together with the {held:,} since the last adoption, this exceeds the limit "
                f"of {STEP_TOKENS:,} per contribution; count predictions, not bytes or parameters"
            )
        ledger.step(tokens)

    def skip(self) -> None:
        self._membership.background.check()
        self._boundary.run(self._timer.trained_s)
        self._timer.restart_step()
        self._membership.report_soon()

    def _idle_boundary(self) -> bool:
        """Run a step boundary while the worker idles. Return whether training continues."""
        self._boundary.run(self._timer.trained_s)
        self._membership.background.check()
        return not self.stopped

    def _batches[T](self, source: Shards[T] | Iterable[T], batch: int) -> Iterator[T]:
        with self.notice.heeded():
            if isinstance(source, Iterable) and not hasattr(source, "fingerprint"):
                yield from own_batches(self._controls(), source)
            else:
                shards = cast("Shards[T]", source)
                controls = self._controls()
                self._feed = feed_for(controls, shards, self._feed)
                yield from shared_batches(controls, shards, self._feed, batch)

    def _await_data(self, idle: bool) -> bool:
        """Run a step boundary without a step. Return False if shutdown was requested or no data can arrive."""
        if self._rests.hurried or not self._membership.background.is_open:
            return False
        self._client.vitals.idle = idle
        self._client.vitals.waiting_for_data = True
        self._boundary.run(self._timer.trained_s)
        self._evaluate_if_asked()
        self._timer.restart_step()
        self._membership.report_soon()
        return True

    def _on_rank_0[T](self, work: Callable[[Controls], T]) -> T:
        return work(self._controls())

    def _controls(self) -> Controls:
        return Controls(
            membership=self._membership,
            move=self._move,
            stopped=lambda: self.stopped,
            await_data=self._await_data,
            timer=self._timer,
            count_passed_step=lambda: self._timer.count_passed_step(self._client.vitals),
            holding_weights=self._boundary.held,
            load_final=self._boundary.load_final,
            follow_versions=self._boundary.follow_versions,
            note_warm_start=self._on_warm_start,
            attached=self._local.attached,
            rests=self._rests.duty < 1 or self._rests.yields,
            has_precise_base=self._local.has_precise_base,
            show_exact=lambda within_s: self._local.show_exact(self._client, within_s),
            weight_checks=self._weight_checks,
            store=self._local.store,
            layout=self.layout,
            initial_step=self._local.initial_step,
        )

    # --- status -------------------------------------------------------------------------------------------

    def figures(self) -> Mapping[str, float | None]:
        """Return this worker's current Prometheus metrics, keyed by name without the prefix."""
        return self._client.figures()

    def log(self, figures: Mapping[str, torch.Tensor | float]) -> None:
        checked = {name: _figure(name, value) for name, value in figures.items()}
        logged = self._client.vitals.logged | checked
        if len(logged) > MAX_LOGGED:
            raise UsageError(f"log: {len(logged)} names ({', '.join(logged)}); at most {MAX_LOGGED} are shown")
        self._client.vitals.logged = logged

    @property
    def stopped(self) -> str | None:
        return self._client.over or self.notice.reason

    @property
    def paused(self) -> bool:
        return self._client.paused

    @property
    def tokens(self) -> int:
        return self._client.tokens

    @property
    def name(self) -> str:
        return self._client.identity.name

    @property
    def data_seed(self) -> int:
        if self._data_seed is None:
            raise MemberRefused(NOT_JOINED)
        return self._data_seed

    @property
    def record(self) -> RunRecord:
        """The run's stored definition, with its settings in `spec`. Raises `MemberRefused` before joining."""
        return self._membership.incarnation().record

    @property
    def settings(self) -> RunSpec:
        """The run's settings, including later changes of its epochs and learning-rate schedule."""
        return self._membership.incarnation().settings

    @property
    def packed(self) -> bool:
        """Whether updates are quantized and applied on the model's device, with a bfloat16 base."""
        return isinstance(self._local.store, PackedParameters)

    @property
    def wants_loss(self) -> bool:
        """Whether the next `step` will read its loss. Reads are rate-limited because they wait for the GPU."""
        return self._device_reads.wants_loss

    # --- evaluation ---------------------------------------------------------------------------------------

    def poll(self, timeout_s: float) -> list[int]:
        """Wait for global updates and apply them, without training.

        Args:
            timeout_s: Maximum seconds to wait.

        Returns:
            The indices of the updated fragments.
        """
        self._membership.wake.wait(real("timeout_s", timeout_s, least=0))
        self._membership.wake.clear()
        self._membership.background.check()
        adopted = self._boundary.run()
        self._evaluate_if_asked()
        return adopted

    def versions(self) -> list[int]:
        return self._membership.versions()

    def report_heldout(self, loss: float, tokens: int) -> None:
        """Publish an evaluation result.

        Args:
            loss: The held-out loss in nats per token.
            tokens: The session's `tokens` at the time of the evaluated model.
        """
        tokens = whole("tokens", tokens, 0, most=MAX_TOKENS)
        checked = one_value("loss", loss)
        value = None if checked is None else float(checked)
        vitals = self._client.vitals

        def publish() -> None:  # runs in the I/O thread, so that a heartbeat sees both values or neither
            vitals.measured_tokens = tokens
            vitals.heldout_loss = value
            self._client.progressed()

        self._membership.background.call_soon(publish)

    def _evaluate_if_asked(self) -> None:
        """Evaluate a checkpoint if the run has asked for that. This does not count as training time."""
        store = self._local.store
        if self._measures is None or store is None:
            return
        if self.stopped or self._rests.hurried or not self._timer.has_begun:
            return
        if answer_request(self._measures, self._client, self._membership.background, store):
            self._timer.restart_step()


def _server_wait_s(timeout_s: float) -> float:
    """Return how long the client waits for a server that is not up yet."""
    if timeout_s < math.inf:
        return math.inf  # `Arrival` enforces the time limit.
    wait_s: float = with_launch_options(wait_s=0.0)["wait_s"]
    return wait_s


def _learning_rate(optimizer: object) -> float | None:
    """Return the largest rate of any group. Tensors are left out, because reading one would wait for its device."""
    rates = [group.get("lr") for group in getattr(optimizer, "param_groups", ())]
    return max((float(rate) for rate in rates if isinstance(rate, float)), default=None)


def _has_trained(job: JobStatus | None) -> bool:
    """Whether a job is under way. After a head start, it is so before anything is merged."""
    return job is not None and job.done > (job.recipe.start + BEGUN_STEPS) * job.recipe.batch


def _figure(name: str, value: torch.Tensor | float) -> float | None:
    """Validate a custom metric. Non-finite values become None."""
    if not isinstance(name, str) or not 0 < len(name) <= LABEL_LIMIT:
        raise UsageError(f"log: {name!r:.80} is not a name of 1 to {LABEL_LIMIT} characters")
    number = float(cast("torch.Tensor | float", one_value(f"log: {name}", value)))
    if math.isfinite(number):
        return number
    return None
