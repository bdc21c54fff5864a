"""The session of a single process. The training thread never blocks on the network.

A background thread owns all connections. Snapshots and adoption happen only at step boundaries: in `Session.step`,
and while the worker idles. `Session` orders the work of `local_model.py`, `batches.py` and `leaving.py`.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from types import TracebackType
from typing import Literal, Self, SupportsInt, TypeVar, cast

import torch

from anabranch.errors import AnabranchError, LayoutMismatch, MemberRefused, UsageError
from anabranch.launch.hook.options import launched, with_launch_options
from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.fragments import Layout
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.protocol.messages import BEGUN_STEPS, LABEL_LIMIT, MOST_LOGGED, MOST_TOKENS, Claim, JobStatus
from anabranch.queue.protocol.records import RunRecord
from anabranch.serving.readings import Source
from anabranch.spec import RunSpec
from anabranch.workers.common.arguments import STEP_TOKENS, one_value, real, whole
from anabranch.workers.common.notice import ShutdownNotice
from anabranch.workers.data.datasets import Shards
from anabranch.workers.data.trace import Diary
from anabranch.workers.export.adapters import check_adapters
from anabranch.workers.member.client import Client, farewell_s
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.log_lines import part_of
from anabranch.workers.member.registration import Identity, name_for
from anabranch.workers.member.steps.data_ranges import DataFeed
from anabranch.workers.member.updates.outgoing import DeclinedCall, Outgoing
from anabranch.workers.member.updates.packed import PackedParameters
from anabranch.workers.member.versions.adoption import ParameterStore
from anabranch.workers.member.versions.final_model import FINAL_S, report_local_model
from anabranch.workers.member.versions.warm_start import WAIT_S
from anabranch.workers.model.comparison import allowed
from anabranch.workers.model.loaded_weights import LoadedWeights
from anabranch.workers.model.optimizer_copies import OnAdopt, Optimizers, adopter_for, as_one, optimizers_of
from anabranch.workers.model.selection import AlsoSync, report, select
from anabranch.workers.model.store_choice import load_kernels
from anabranch.workers.model.tensors import trainable
from anabranch.workers.model.unsynchronized import Watch
from anabranch.workers.session.background import EXTRA_S, Background
from anabranch.workers.session.batches import feed_for, own_batches, shared_batches
from anabranch.workers.session.checkpoint_evaluation import Measures, answer_request, quantization_of
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.generators import new_data_seed
from anabranch.workers.session.leaving import send_last_contributions
from anabranch.workers.session.local_model import LocalModel
from anabranch.workers.session.participation import Companion, Participation
from anabranch.workers.session.rests import Rests

log = logging.getLogger("anabranch.worker")

LOSS_EVERY_S = 0.5  # reading a loss from a GPU waits for it
CHECK_EVERY_S = 0.5  # So does checking that its weights are finite. The run refuses an update that is not.
JOIN_POLL_S = 0.05
SILENT_S = 5.0  # for which a launched script without a logging setup waits without a message
DESCRIPTION_S = 30.0  # time limit for reading the description of a run that has just received its model

T = TypeVar("T")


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

    Raises:
        UsageError: An argument is invalid.
    """

    cold: bool = False
    layout: Layout | None = None  # set on joining
    _first_record: RunRecord | None = None  # the run's record once it has a model, if it had none at joining
    _watch: Watch | None = None
    _loaded: LoadedWeights | None = None
    _noted: Incarnation | None = None  # the last one in the diary
    _data_seed: int | None = None
    _feed: DataFeed | None = None
    _began = 0.0
    _last = 0.0
    _loss_at = 0.0
    _checked_at = 0.0
    _trained_s = 0.0  # the last step
    _is_uncompared = False  # It trains ahead of the run's model.
    _is_final = False  # The model holds a job's result, which nothing may replace or contribute.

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
        diary: Diary | None = None,
        serving: Source | None = None,
        measures: Measures | None = None,
        also_sync: AlsoSync | None = None,
        processor: object = None,
        allow_differences: bool = False,
        step: int | None = None,
        head_start: bool = False,
    ) -> None:
        optimizers = optimizers_of(optimizer)
        if warm_start and len(optimizers) != 1:
            raise UsageError("warm_start=True requires the optimizer argument, with a single optimizer")
        duty = real("duty", duty, above=0, most=1)
        self._model = model
        self._optimizers = optimizers
        self.optimizer = as_one(optimizers)
        companion = companion or Companion()
        self._companion = companion
        # A task's model is rebuilt for samples and replays, which know only its trainable parameters.
        selection = companion.selection or select(model, optimizers, also_sync, shares=not task)
        lenient = allowed(allow_differences)
        self._local = LocalModel(selection, optimizers, companion, offload_base, processor, lenient, step)
        self._wake = threading.Event()
        if isinstance(url, RunUrl):
            where = url
        else:
            where = RunUrl.parse(url or os.environ.get(URL_VARIABLE, ""))
        name = name_for(where, name, role)
        self._new_client = partial(
            Client,
            where,
            Identity(
                name, label, role, device, can_init, task, measures is not None, quantization_of(model), step or 0
            ),
            on_change=self._wake.set,
            warm_start=warm_start,
            serving=serving,
            description=self._local.description if can_init else None,
            on_initialized=partial(setattr, self, "_first_record"),
            server_wait_s=math.inf if timeout_s < math.inf else with_launch_options(wait_s=0.0)["wait_s"],
            has_own_weights=can_init,
            may_start_ahead=head_start,
        )
        yields = serving is not None and serving.yields
        self._new_rests = partial(Rests, duty, yields=yields)
        self._make_client()
        self._idles = duty < 1 or yields
        self._timeout_s = timeout_s
        self._on_adopt = on_adopt
        self._diary = diary
        self._measures = measures
        self.notice = ShutdownNotice(self.hurry)
        self._leaving = threading.Lock()  # `close` and `abandon` come from two threads

    def _make_client(self) -> None:
        self._client = self._new_client()
        self._background = Background(self._client, self._prepare, self._wake)
        self._rests = self._new_rests(self._client.vitals, self._wake, self._answer)

    # --- lifecycle ----------------------------------------------------------------------------------------

    def start(self) -> Self:
        try:
            self._join()
        except BaseException as error:  # including Ctrl-C: a notebook stays alive, and the run would wait for it
            self._background.end(f"joining ended: {type(error).__name__}", EXTRA_S)
            raise
        return self

    def _join(self) -> None:
        until = time.monotonic() + self._timeout_s
        local = self._local
        if self.optimizer is None and self._on_adopt is None and self._client.identity.role == "worker":
            log.info("no optimizer was given: any parameter copies that it keeps will not receive global updates")
        parameters = {name: p for name, p in trainable(local.selection) if p.requires_grad}
        local.adopter = self._companion.adopter or adopter_for(parameters, local.optimizers, self._on_adopt)
        check_adapters(self._model)
        self.cold = True  # reset below if the run has not trained yet
        try:
            self._await_admission(until)
        except LayoutMismatch:
            if not local.early or self._companion.has_shares:
                raise
            # Another member has supplied the model meanwhile, and may have selected other frozen tensors.
            self._background.end("joining again with the run's tensors", EXTRA_S)
            self._make_client()
            self._await_admission(until)
        self._is_uncompared = self._client.current is not None and not self._client.current.has_model
        if not self._is_uncompared:
            self._compare_with_first(self.poll)
            self._load_kernels()
        report(local.selection)
        self._client.waiting.over()
        if self._client.current is None and self._client.job is not None:  # The run has stopped after its job.
            self._load_final(FINAL_S)
        self.cold = self.cold and (self.tokens > 0 or _has_trained(self._client.job))
        incarnation = self._client.current  # None if the run has stopped
        # The token count tells restarts apart where a restored run gives out an incarnation number again.
        self._data_seed = new_data_seed(
            self.name, self.tokens, incarnation and (incarnation.record.spec.seed, incarnation.number)
        )
        self._await_warmth()
        identity = self._client.identity
        self._watch = Watch(local.selection, local.buffers, trains=identity.role == "worker")
        if identity.role == "worker" and not identity.task:  # Only a user's script loads weights.
            self._loaded = LoadedWeights([p for _, p in trainable(local.selection)], local.optimizers)
        self._began = self._last = time.monotonic()

    def _await_admission(self, until: float) -> None:
        self._background.start()
        waiting = self._client.waiting
        is_silent = launched() is not None and not log.isEnabledFor(logging.INFO)
        while not self._adopted() and not self.stopped:
            self.poll(JOIN_POLL_S)
            if is_silent and waiting.what and waiting.waited_s > SILENT_S and not self._client.joined.is_set():
                log.warning("anabranch: waiting: %s", waiting.what)
                is_silent = False
            if not self._background.is_there:
                raise UsageError("the session was closed before it had joined the run")
            if self._client.joined.is_set():
                self._await_model()
            if time.monotonic() > until:
                what = self._client.waiting.what or "the server's first answer"
                raise MemberRefused(f"not joined within timeout_s = {self._timeout_s:g} s: {what}")

    def _adopted(self) -> bool:
        return self._client.joined.is_set() and all(v >= 0 for v in self.versions())

    def _compare_with_first(self, wait: Callable[[float], object]) -> None:
        """Compare a model that joined before the run had one, so that a differing worker never contributes."""
        if not self._local.early or (incarnation := self._client.current) is None:
            return
        until = time.monotonic() + DESCRIPTION_S
        while (record := incarnation.record if incarnation.record.layout is not None else self._first_record) is None:
            if self.stopped:
                return
            if time.monotonic() > until:
                log.warning("the run's model description could not be read, so this model is not compared with it")
                return
            wait(JOIN_POLL_S)
        self._local.compare(record)

    def _await_model(self) -> None:
        there = [version >= 0 for version in self.versions()]
        waiting = self._client.waiting
        if self.layout is None or not any(there):
            waiting.on("version 0 of the model")
            return
        codec = self.record.spec.workers.broadcast
        sizes = [encoded_bytes(codec, fragment.size, fragment.exact) for fragment in self.layout.fragments]
        waiting.on("the global model", part_of(sizes, there, waiting.waited_s))

    def _await_warmth(self) -> None:
        until = time.monotonic() + WAIT_S
        while self.cold and not self.stopped and not self._incarnation().warm_start.over and time.monotonic() < until:
            self.poll(JOIN_POLL_S)

    def _close(self, reason: str, drain_s: float, final_s: float, *, contribute: bool) -> None:
        known = self._background.error
        identity = self._client.identity
        stopped = self._client.stopped is not None
        contribute = contribute and not self._is_final
        # A session with a task belongs to `anabranch worker`, which discards its model.
        loads = self._background.is_there and identity.role == "worker" and not (identity.task or self._is_final)
        try:
            if loads and stopped:  # before leaving: the server of a stopped run ends once its workers have left
                self._load_global_model(final_s, in_order=contribute, left=False)
        finally:
            self._leave(reason, drain_s, contribute=contribute)
        if loads and not stopped:
            self._load_global_model(final_s, in_order=contribute, left=True)
        if self._background.error is not known:
            self._background.check()

    def _leave(self, reason: str, drain_s: float, *, contribute: bool) -> None:
        loaded = self._loaded
        self._loaded = None
        if loaded is not None and loaded.close() and contribute and self._client.stopped is None:
            contribute = False
            log.warning(
                "the model's weights were replaced after the last step, so this worker's unsent work is discarded. "
                "Close the session before loading other weights, such as a checkpoint or a moving average"
            )
        with self._leaving:
            if contribute and self._background.is_there:
                within_s = drain_s - farewell_s(drain_s)
                sharded = self._companion.has_shares
                drain_s -= send_last_contributions(
                    self._client, self._background, self._boundary, within_s, sharded=sharded
                )
            self._background.end(reason, drain_s)
        self.notice.let_go()  # the `batches` generator may still hold the signal handlers

    def _load_global_model(self, within_s: float, *, in_order: bool, left: bool) -> None:
        incarnation = self._client.current
        if not within_s:
            report_local_model("final_s is 0", logging.INFO)
        elif self.notice.reason is not None:
            report_local_model(f"{self.notice.reason}: there is no time to fetch it")
        elif not in_order or self._background.error is not None or incarnation is None or self.layout is None:
            report_local_model("training did not end normally")
        else:
            log.info("waiting at most %g s for the latest global model (final_s=0 skips this)", within_s)
            try:
                self._local.load(self._client.connection, within_s, incarnation, left=left)
            except AnabranchError as error:
                report_local_model(str(error))
            else:
                log.info("the local model now holds the latest global version")

    def _load_final(self, within_s: float, published: Claim | None = None) -> None:
        self._is_final = True
        self._local.load(self._client.connection, within_s, self._client.current, published=published)

    def abandon(self, reason: str, drain_s: float) -> bool:
        with self._leaving:
            return self._background.end(reason, drain_s)

    def hurry(self) -> None:
        self._rests.hurry()

    def __enter__(self) -> Self:
        if self._background.is_there:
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

    def _batches(self, source: Shards[T] | Iterable[T], batch: int) -> Iterator[T]:
        with self.notice.heeded():
            if isinstance(source, Iterable) and not hasattr(source, "fingerprint"):
                yield from own_batches(self._controls(), source)
            else:
                shards = cast("Shards[T]", source)
                controls = self._controls()
                self._feed = feed_for(controls, shards, self._feed)
                yield from shared_batches(controls, shards, self._feed, batch)

    def _await_data(self, idle: bool) -> bool:
        """Run a step boundary without a step. Returns False if shutdown was requested or no data can arrive."""
        if self._rests.hurried or not self._background.is_there:
            return False
        self._client.vitals.idle = idle
        self._client.vitals.waiting_for_data = True
        self._boundary(self._trained_s)
        self._evaluate()
        self._restart_clock()
        self._background.call_soon(self._client.progressed)
        return True

    def _restart_clock(self) -> None:
        """Keep the time since the last step out of the training time."""
        self._last = time.monotonic()

    def _on_rank_0(self, work: Callable[[Controls], T]) -> T:
        return work(self._controls())

    def _controls(self) -> Controls:
        return Controls(
            self._client, self._background, lambda: self.stopped, self._await_data, self._restart_clock,
            self._load_final, self._local.store, self.layout, self._local.initial_step,
        )  # fmt: skip

    def step(self, tokens: SupportsInt, loss: torch.Tensor | float | None = None) -> None:
        count = whole("tokens", tokens, most=STEP_TOKENS)
        loss = one_value("loss", loss)
        self._background.check()
        if not self._steps:  # After a head start, an accelerator works on its first step meanwhile.
            self._load_kernels()
        loss = self._await_device(loss)
        now = time.monotonic()
        trained_s = now - self._last
        vitals = self._client.vitals
        vitals.train_s += trained_s
        self._count(count)
        self._steps += 1
        if self._watch is not None:
            self._watch.look()
        if self._loaded is not None and self._loaded.stepped():
            self._discard_loaded()
        if self._local.store is not None:
            self._local.store.placement.stepped()
        self._note_loss(loss, now)
        rates = [group.get("lr") for group in getattr(self.optimizer, "param_groups", ())]
        # Reading a tensor would wait for its device.
        vitals.learning_rate = max((float(rate) for rate in rates if isinstance(rate, float)), default=None)
        self._trained_s = trained_s
        self._boundary(trained_s)
        self._rests.rest(trained_s, first=self._steps == 1)
        done = time.monotonic()
        vitals.stepped(done - self._last)
        vitals.life_s = done - self._began
        self._last = done
        if not self._client.will_report:  # Waking the I/O thread costs this one the interpreter's lock.
            self._background.call_soon(self._client.progressed)
        self._evaluate()

    def _discard_loaded(self) -> None:
        assert self._local.store is not None
        assert self._loaded is not None
        log.warning(
            "the model's weights were replaced between two steps, which is not a contribution: continuing from the "
            "global model without the unsent work. Load initial weights before joining"
        )
        with self._local.store.distrusted():
            self._companion.adopted(self._incarnation().learner.recover())
        self._loaded.adopted()

    def _evaluate(self) -> None:
        if (
            self._measures is None
            or self._local.store is None
            or self.stopped
            or self._rests.hurried
            or not self._began
        ):
            return
        if answer_request(self._measures, self._client, self._background, self._local.store):
            self._last = time.monotonic()

    def _await_device(self, loss: torch.Tensor | float | None) -> torch.Tensor | float | None:
        """Wait once for an accelerator if this boundary needs its results or the step's duration. Return the loss.

        The wait is training time, so it must come before the clock is read.
        """
        store = self._local.store
        if store is None:
            return loss
        if isinstance(loss, torch.Tensor) and self.wants_loss:
            unread = loss
        else:
            unread = None
        learner = self._incarnation().learner
        is_checked = time.monotonic() - self._checked_at < CHECK_EVERY_S and self._diary is None
        assumes_finite = is_checked and store.can_adopt_unchecked
        if not (self._idles or unread is not None or (learner.has_versions and not assumes_finite)):
            store.assumes_finite = assumes_finite
            if isinstance(loss, torch.Tensor):
                return None
            return loss
        if not store.accelerators:
            return loss
        awaited = learner.awaited()
        read = store.wait(awaited, unread)
        if store.known_finite.issuperset(awaited):
            self._checked_at = time.monotonic()
        else:
            self._checked_at = 0.0
        if isinstance(loss, torch.Tensor):
            return read
        return loss

    def skip(self) -> None:
        self._background.check()
        self._boundary(self._trained_s)
        self._last = time.monotonic()
        self._background.call_soon(self._client.progressed)

    def _count(self, tokens: int) -> None:
        ledger = self._incarnation().ledger
        held = ledger.most_held()
        if held + tokens > STEP_TOKENS:
            raise UsageError(
                f"tokens = {tokens:,}: together with the {held:,} since the last adoption, this exceeds the limit "
                f"of {STEP_TOKENS:,} per contribution; count predictions, not bytes or parameters"
            )
        ledger.step(tokens)

    def figures(self) -> Mapping[str, float | None]:
        """Return this worker's current Prometheus metrics, keyed by name without the prefix."""
        return self._client.figures()

    def log(self, figures: Mapping[str, torch.Tensor | float]) -> None:
        logged = {**self._client.vitals.logged, **{name: _figure(name, value) for name, value in figures.items()}}
        if len(logged) > MOST_LOGGED:
            raise UsageError(f"log: {len(logged)} names ({', '.join(logged)}); at most {MOST_LOGGED} are shown")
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
            raise MemberRefused("the session has not joined; use anabranch.join or `with Session(...)`")
        return self._data_seed

    @property
    def record(self) -> RunRecord:
        """The run's stored definition, with its settings in `spec`. Raises `MemberRefused` before joining."""
        return self._incarnation().record

    @property
    def settings(self) -> RunSpec:
        """The run's settings, including later changes of its epochs and learning-rate schedule."""
        return self._incarnation().settings

    @property
    def packed(self) -> bool:
        """Whether updates are quantized and applied on the model's device, with a bfloat16 base."""
        return isinstance(self._local.store, PackedParameters)

    @property
    def wants_loss(self) -> bool:
        """Whether the next `step` will read its loss. Reads are rate-limited because they wait for the GPU."""
        return time.monotonic() - self._loss_at >= LOSS_EVERY_S

    # --- evaluation ---------------------------------------------------------------------------------------

    def poll(self, timeout_s: float) -> list[int]:
        """Wait for global updates and apply them, without training.

        Args:
            timeout_s: Maximum seconds to wait.

        Returns:
            The indices of the updated fragments.
        """
        self._wake.wait(real("timeout_s", timeout_s, least=0))
        self._wake.clear()
        self._background.check()
        adopted = self._boundary()
        self._evaluate()
        return adopted

    def versions(self) -> list[int]:
        report: list[int] = self._incarnation().ledger.report()["adopted"]
        return report

    def report_heldout(self, loss: float, tokens: int) -> None:
        """Publish an evaluation result.

        Args:
            loss: The held-out loss in nats per token.
            tokens: The session's `tokens` at the time of the evaluated model.
        """
        tokens, read = whole("tokens", tokens, 0, most=MOST_TOKENS), one_value("loss", loss)
        value = None if read is None else float(read)
        vitals = self._client.vitals

        def publish() -> None:  # runs in the I/O thread, so that a heartbeat sees both values or neither
            vitals.measured_tokens = tokens
            vitals.heldout_loss = value
            self._client.progressed()

        self._background.call_soon(publish)

    # --- internals ----------------------------------------------------------------------------------------

    def _prepare(self, record: RunRecord) -> tuple[ParameterStore, Layout]:
        store, self.layout = self._local.prepare(record)
        return store, self.layout

    def _load_kernels(self) -> None:
        if self.layout is not None:
            load_kernels(self.layout)

    def _incarnation(self) -> Incarnation:
        incarnation = self._client.current
        if incarnation is None:
            raise MemberRefused("the session has not joined; use anabranch.join or `with Session(...)`")
        return incarnation

    def _boundary(self, step_s: float = 0.0) -> list[int]:
        """Run the work that requires a step boundary. The next boundary is expected in `step_s`."""
        incarnation = self._client.current
        if incarnation is None or self._is_final:
            return []
        if self._is_uncompared and incarnation.has_model:
            self._is_uncompared = False
            self._compare_with_first(time.sleep)
        if self._local.exchange_state(incarnation.warm_start, self._background, warming_up=self.warmup_factor < 1.0):
            self.cold = False
            self._companion.took_over()
        if self._diary is not None and incarnation is not self._noted:
            self._diary.note("life", incarnation.number)
            incarnation.learner.note = self._diary.note
            self._noted = incarnation

        def send(item: Outgoing | DeclinedCall) -> None:
            self._background.call_soon(partial(incarnation.outbox.submit, item))

        adopted = incarnation.learner.boundary(self._client.vitals.loss, send, step_s)
        if self._local.store is not None:
            self._local.store.known_finite.clear()
            self._local.store.assumes_finite = False
        self._companion.adopted(adopted)
        if adopted:
            self._background.call_soon(self._client.progressed)
            if self._loaded is not None:
                self._loaded.adopted()
        if incarnation.learner.non_finite:
            incarnation.learner.non_finite = False
            self._local.reset_non_finite()
        return adopted

    def _answer(self) -> bool:
        """Run a step boundary while idle. Returns whether training continues."""
        self._boundary(self._trained_s)
        self._background.check()
        return not self.stopped

    def _note_loss(self, loss: torch.Tensor | float | None, now: float) -> None:
        if loss is not None and self.wants_loss:
            self._loss_at = now
            self._client.vitals.loss = float(loss if isinstance(loss, (int, float)) else loss.detach())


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
