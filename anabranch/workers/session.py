"""The session of a single process. The training thread never blocks on the network.

A background thread owns all connections. Snapshots and adoption happen only at step boundaries: in `Session.step`,
and while the worker idles.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, Literal, Self, SupportsInt, TypeVar, cast

import torch

from anabranch.errors import AnabranchError, LayoutMismatch, MemberRefused, UsageError
from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.fragments import Layout
from anabranch.queue.client.url import URL_VARIABLE, RunUrl
from anabranch.queue.protocol.messages import LABEL_LIMIT, MOST_LOGGED, MOST_TOKENS, Claim
from anabranch.queue.protocol.records import RunRecord
from anabranch.serving.readings import Source
from anabranch.spec import RunSpec
from anabranch.workers.arguments import STEP_TOKENS, one_value, real, whole
from anabranch.workers.background import EXTRA_S, Background
from anabranch.workers.checkpoint_evaluation import Measures, answer_request, quantization_of
from anabranch.workers.controls import Controls
from anabranch.workers.data.datasets import Shards
from anabranch.workers.data_order import derive_seed
from anabranch.workers.export.adapter_checks import check_exportable
from anabranch.workers.export.adapters import check_adapters
from anabranch.workers.member.adoption import ParameterStore
from anabranch.workers.member.client import LEAVE_S, Client, farewell_s
from anabranch.workers.member.data_ranges import DataFeed
from anabranch.workers.member.final_model import FINAL_S, final_fragments, report_local_model
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.log_lines import part_of
from anabranch.workers.member.outgoing import DeclinedCall, Outgoing
from anabranch.workers.member.packed import PackedParameters
from anabranch.workers.member.registration import Identity, name_for
from anabranch.workers.member.warm_start import WAIT_S, StateStore, WarmStart
from anabranch.workers.model.comparison import allowed, compare
from anabranch.workers.model.description import full_description
from anabranch.workers.model.loaded_weights import LoadedWeights
from anabranch.workers.model.optimizer_copies import Adopter, OnAdopt, Optimizers, adopter_for, as_one, optimizers_of
from anabranch.workers.model.selection import AlsoSync, follow, report, select
from anabranch.workers.model.store_choice import store_class
from anabranch.workers.model.tensors import Buffer, buffers_of, layout_of, names_in, trainable, unwrapped
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.model.unsynchronized import Watch
from anabranch.workers.notice import Notice
from anabranch.workers.participation import Companion, Participation
from anabranch.workers.replay.trace import Diary
from anabranch.workers.rests import Rests

log = logging.getLogger("anabranch.worker")

LOSS_EVERY_S = 0.5  # reading a loss from a GPU waits for it
JOIN_POLL_S = 0.05
DESCRIPTION_S = 30.0  # time limit for reading the description of a run that has just received its model
DATA_POLL_S = 0.05  # interval between checks for calls and versions while waiting for data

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

    Raises:
        UsageError: An argument is invalid.
    """

    cold: bool = False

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
    ) -> None:
        self._optimizers = optimizers_of(optimizer)
        if warm_start and len(self._optimizers) != 1:
            raise UsageError("warm_start=True requires the optimizer argument, with a single optimizer")
        self._timeout_s = timeout_s
        duty = real("duty", duty, above=0, most=1)
        self._offload_base = offload_base
        self._model = model
        self.optimizer = as_one(self._optimizers)
        self._companion = companion or Companion()
        # A task's model is rebuilt for samples and replays, which know only its trainable parameters.
        self._selection = self._companion.selection or select(model, self._optimizers, also_sync, shares=not task)
        self._processor, self._allow_differences = processor, allowed(allow_differences)
        self._description: dict[str, Any] = {"extra": []}  # `_prepare` fills it before the client reads it.
        self._early = False  # whether the run had no model yet when the tensors were selected
        self._first_record: RunRecord | None = None
        self._loaded: LoadedWeights | None = None
        self._wake = threading.Event()
        where = url if isinstance(url, RunUrl) else RunUrl.parse(url or os.environ.get(URL_VARIABLE, ""))
        name = name_for(where, name, role)
        self._new_client = partial(
            Client,
            where,
            Identity(name, label, role, device, can_init, task, measures is not None, quantization_of(model)),
            on_change=self._wake.set,
            warm_start=warm_start,
            serving=serving,
            description=self._description if can_init else None,
            on_initialized=partial(setattr, self, "_first_record"),
            awaits_server=timeout_s < math.inf,
        )
        yields = serving is not None and serving.yields
        self._new_rests = partial(Rests, duty, yields=yields)
        self._make_client()
        self._idles = duty < 1 or yields
        self._store: TorchStore | None = None
        self._diary = diary
        self._measures = measures
        self._noted: Incarnation | None = None
        self._on_adopt = on_adopt
        self._adopter = Adopter()
        self._buffers: dict[str, Buffer] = {}  # synchronized buffers
        self.layout: Layout | None = None  # set on joining
        self._watch: Watch | None = None
        self._state: StateStore | None = None  # created at the first warm-start exchange
        self.notice = Notice(self.hurry)
        self._leaving = threading.Lock()  # `close` and `abandon` come from two threads
        self._began = self._last = 0.0
        self._trained_s = 0.0  # the last step
        self._loss_at = 0.0
        self._data_seed: int | None = None
        self._feed: DataFeed | None = None
        self._prepared: tuple[RunRecord, ParameterStore] | None = None
        self._is_final = False  # The model holds a job's result, which nothing may replace or contribute.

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
        if self.optimizer is None and self._on_adopt is None and self._client.identity.role == "worker":
            log.info("no optimizer was given: any parameter copies that it keeps will not receive global updates")
        parameters = {name: p for name, p in trainable(self._selection) if p.requires_grad}
        self._adopter = self._companion.adopter or adopter_for(parameters, self._optimizers, self._on_adopt)
        check_adapters(self._model)
        self.cold = True  # reset below if the run has not trained yet
        try:
            self._await_admission(until)
        except LayoutMismatch:
            if not self._early or self._companion.has_shares:
                raise
            # Another member has supplied the model meanwhile, and may have selected other frozen tensors.
            self._background.end("joining again with the run's tensors", EXTRA_S)
            self._make_client()
            self._await_admission(until)
        self._compare_with_first()
        report(self._selection)
        self._client.waiting.over()
        if self._client.current is None and self._client.job is not None:  # The run has stopped after its job.
            self._load_final(FINAL_S)
        self.cold = self.cold and self.tokens > 0
        incarnation = self._client.current  # None if the run has stopped
        # The token count tells restarts apart where a restored run gives out an incarnation number again.
        self._data_seed = derive_seed(
            self.name, self.tokens, incarnation and (incarnation.record.spec.seed, incarnation.number)
        )
        self._await_warmth()
        identity = self._client.identity
        self._watch = Watch(self._selection, self._buffers, trains=identity.role == "worker")
        if identity.role == "worker" and not identity.task:  # Only a user's script loads weights.
            self._loaded = LoadedWeights([p for _, p in trainable(self._selection)], self._optimizers)
        self._began = self._last = time.monotonic()

    def _await_admission(self, until: float) -> None:
        self._background.start()
        while not self._adopted() and not self.stopped:
            self.poll(JOIN_POLL_S)
            if not self._background.is_there:
                raise UsageError("the session was closed before it had joined the run")
            if self._client.joined.is_set():
                self._await_model()
            if time.monotonic() > until:
                what = self._client.waiting.what or "the server's first answer"
                raise MemberRefused(f"not joined within timeout_s = {self._timeout_s:g} s: {what}")

    def _compare_with_first(self) -> None:
        """Compare a model that joined before the run had one, so that a differing worker never contributes."""
        if not self._early or (incarnation := self._client.current) is None:
            return
        until = time.monotonic() + DESCRIPTION_S
        while (record := incarnation.record if incarnation.record.layout is not None else self._first_record) is None:
            if self.stopped:
                return
            if time.monotonic() > until:
                log.warning("the run's model description could not be read, so this model is not compared with it")
                return
            self.poll(JOIN_POLL_S)
        compare(self._selection, self._description, record.description, allow=self._allow_differences)

    def _await_model(self) -> None:
        there, waiting = [version >= 0 for version in self.versions()], self._client.waiting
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

    def close(
        self,
        reason: str = "done",
        *,
        drain_s: float | None = None,
        contribute: bool = True,
        final_s: float | None = None,
    ) -> None:
        drain_s, final_s = closing_limits(drain_s, final_s)
        known = self._background.error
        identity, stopped = self._client.identity, self._client.stopped is not None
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
        loaded, self._loaded = self._loaded, None
        if loaded is not None and loaded.close() and contribute and self._client.stopped is None:
            contribute = False
            log.warning(
                "the model's weights were replaced after the last step, so this worker's unsent work is discarded. "
                "Close the session before loading other weights, such as a checkpoint or a moving average"
            )
        with self._leaving:
            if contribute and self._background.is_there:
                drain_s -= self._hand_over_the_rest(drain_s - farewell_s(drain_s))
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
                self._load(within_s, left=incarnation if left else None)
            except AnabranchError as error:
                report_local_model(str(error))
            else:
                log.info("the local model now holds the latest global version")

    def _load(self, within_s: float, *, left: Incarnation | None = None, published: Claim | None = None) -> None:
        assert self._prepared is not None
        assert self.layout is not None
        (record, store), connection = self._prepared, self._client.connection
        fragments = final_fragments(connection, record, self.layout, within_s, left=left, published=published)
        for fragment, theta in fragments:
            store.load(fragment, theta)
            self._companion.adopted([fragment])

    def _load_final(self, within_s: float, published: Claim | None = None) -> None:
        self._is_final = True
        self._load(within_s, published=published)

    def abandon(self, reason: str, drain_s: float) -> bool:
        with self._leaving:
            return self._background.end(reason, drain_s)

    def hurry(self) -> None:
        self._rests.hurry()

    def _hand_over_the_rest(self, within_s: float) -> float:
        """Queue the last contributions, one at a time for a sharded model. Returns the seconds spent."""
        incarnation = self._client.current
        if incarnation is None or self._client.stopped is not None or not self._client.joined.is_set():
            return 0.0
        if incarnation.is_deferred:
            self._background.wait_for(incarnation.fetch_deferred(within_s / 2), within_s / 2 + EXTRA_S)
            self._boundary()
        began = time.monotonic()
        for last in incarnation.learner.farewell():
            if not self._companion.has_shares:
                self._background.call_soon(partial(incarnation.outbox.submit, last))
                continue
            self._background.call_soon(
                partial(incarnation.outbox.submit, replace(last, kept=False, needed_again=False))
            )
            self._background.wait_for(incarnation.outbox.flush(), began + within_s - time.monotonic())
            if time.monotonic() - began >= within_s or not self._background.goes_on:
                log.warning("leaving without some of the last contributions: they could not be sent in time")
                break
        return time.monotonic() - began

    def __enter__(self) -> Self:
        return self if self._background.is_there else self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close(self.stopped or "done")
            return
        try:
            self.close(f"{type(error).__name__}: {error}", contribute=False)
        except Exception:
            log.warning("the session could not be closed cleanly", exc_info=True)  # do not mask `error`

    # --- training -----------------------------------------------------------------------------------------

    def batches(self, source: Shards[T] | Iterable[T], batch: int = 1) -> Iterator[T]:
        batch = whole("batch", batch)
        if isinstance(source, Iterable) and not hasattr(source, "fingerprint"):
            return self._heeding(self._own(source))
        return self._heeding(self._shared(cast("Shards[T]", source), batch))

    def _heeding(self, batches: Iterator[T]) -> Iterator[T]:
        with self.notice.heeded():
            yield from batches

    def _own(self, source: Iterable[T]) -> Iterator[T]:
        self._client.vitals.idle = self._client.vitals.waiting_for_data = False  # It may have waited for ranges.
        for item in source:
            if self.stopped:
                return
            yield item

    def _shared(self, shards: Shards[T], batch: int) -> Iterator[T]:
        client = self._client
        if (incarnation := client.current) is None:
            raise UsageError("batches() of a shared dataset: join the run first (`start`, or `with session:`)")
        feed = self._feed
        if feed is None or (feed.items, feed.fingerprint) != (len(shards), shards.fingerprint):
            wake = partial(self._background.call_soon, client.range_requests.wake)
            feed = self._feed = DataFeed(
                len(shards), shards.fingerprint, incarnation.record.spec.seed, incarnation.ledger, wake
            )
            self._background.call_soon(partial(client.feed, feed))
        while not self.stopped:
            items = feed.next(batch, DATA_POLL_S)
            self._background.check()
            if items is not None:
                client.vitals.idle = client.vitals.waiting_for_data = False
                yield shards.batch(items.indices, items.epoch)
            elif not self._await_data(feed.idle):
                return

    def _await_data(self, idle: bool) -> bool:
        """Run a step boundary without a step. Returns False if shutdown was requested or no data can arrive."""
        if self._rests.hurried or not self._background.is_there:
            return False
        self._client.vitals.idle, self._client.vitals.waiting_for_data = idle, True
        self._boundary(self._trained_s)
        self._evaluate()
        self._restart_clock()
        self._background.call_soon(self._client.progressed)
        return True

    def _restart_clock(self) -> None:
        """Keep the time since the last step out of the training time."""
        self._last = time.monotonic()

    def _on_rank_0(self, work: Callable[[Controls], T]) -> T:
        client, background = self._client, self._background
        return work(
            Controls(
                client, background, lambda: self.stopped, self._await_data, self._restart_clock, self._load_final,
                self._store,
            )
        )  # fmt: skip

    def step(self, tokens: SupportsInt, loss: torch.Tensor | float | None = None) -> None:
        count, loss = whole("tokens", tokens, most=STEP_TOKENS), one_value("loss", loss)
        self._background.check()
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
        self._background.call_soon(self._client.progressed)
        self._evaluate()

    def _discard_loaded(self) -> None:
        assert self._store is not None
        assert self._loaded is not None
        log.warning(
            "the model's weights were replaced between two steps, which is not a contribution: continuing from the "
            "global model without the unsent work. Load initial weights before joining"
        )
        with self._store.distrusted():
            self._companion.adopted(self._incarnation().learner.recover())
        self._loaded.adopted()

    def _evaluate(self) -> None:
        if self._measures is None or self._store is None or self.stopped or self._rests.hurried or not self._began:
            return
        if answer_request(self._measures, self._client, self._background, self._store):
            self._last = time.monotonic()

    def _await_device(self, loss: torch.Tensor | float | None) -> torch.Tensor | float | None:
        """Wait once for an accelerator if this boundary needs its results or the step's duration. Return the loss.

        The wait is training time, so it must come before the clock is read.
        """
        if self._store is None or not self._store.accelerators:
            return loss
        unread = loss if isinstance(loss, torch.Tensor) and self.wants_loss else None
        learner = self._incarnation().learner
        needed = self._idles or unread is not None or learner.has_versions
        read = self._store.wait(learner.awaited(), unread) if needed else None
        return read if isinstance(loss, torch.Tensor) else loss

    def skip(self) -> None:
        self._background.check()
        self._boundary(self._trained_s)
        self._last = time.monotonic()
        self._background.call_soon(self._client.progressed)

    def _count(self, tokens: int) -> None:
        ledger = self._incarnation().ledger
        if (held := max(map(ledger.holds, range(len(ledger))))) + tokens > STEP_TOKENS:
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
        return isinstance(self._store, PackedParameters)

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
            vitals.measured_tokens, vitals.heldout_loss = tokens, value
            self._client.progressed()

        self._background.call_soon(publish)

    # --- internals ----------------------------------------------------------------------------------------

    def _prepare(self, record: RunRecord) -> tuple[ParameterStore, Layout]:
        """Select the tensors to synchronize. Runs in the background thread while the training thread waits."""
        selection, self._early = self._selection, record.layout is None
        if record.layout is not None:
            follow(selection, record.layout, record.description)
        self._buffers = buffers_of(selection, record.spec.merge)
        layout = layout_of(record.spec, selection, self._buffers)
        if record.layout is not None and (difference := layout.first_difference(record.layout)) is not None:
            raise LayoutMismatch(f"this model differs from the run's: {difference}")
        check_exportable(unwrapped(selection), new_run=record.layout is None)
        self.layout = layout
        self._description.clear()
        self._description |= full_description(selection, self._processor, self._buffers)
        compare(selection, self._description, record.description, allow=self._allow_differences)
        if self._buffers:
            size_mb = sum(4 * buffer.shape.numel() for buffer in self._buffers.values()) / 1e6
            log.info("%d buffers are synchronized (%.3g MB; merge.buffers)", len(self._buffers), size_mb)
        if (wished := record.spec.rounds.fragments) > (count := len(layout.fragments)):
            log.info("the model has only %d tensors, each a fragment, although rounds.fragments = %d", count, wished)
        own = self._store = store_class(selection, layout, record.spec.workers)(
            selection,
            layout,
            self._buffers,
            offload_base=self._offload_base,
            adopter=self._adopter,
        )
        self._prepared = record, self._companion.store(own, layout)
        return self._prepared[1], layout

    def _adopted(self) -> bool:
        return self._client.joined.is_set() and all(v >= 0 for v in self.versions())

    def _incarnation(self) -> Incarnation:
        if (incarnation := self._client.current) is None:
            raise MemberRefused("the session has not joined; use anabranch.join or `with Session(...)`")
        return incarnation

    def _boundary(self, step_s: float = 0.0) -> list[int]:
        """Run the work that requires a step boundary. The next boundary is expected in `step_s`."""
        if (incarnation := self._client.current) is None or self._is_final:
            return []
        self._exchange_state(incarnation.warm_start)
        if self._diary is not None and incarnation is not self._noted:
            self._diary.note("life", incarnation.number)
            incarnation.learner.note, self._noted = self._diary.note, incarnation

        def send(item: Outgoing | DeclinedCall) -> None:
            self._background.call_soon(partial(incarnation.outbox.submit, item))

        adopted = incarnation.learner.boundary(self._client.vitals.loss, send, step_s)
        if self._store is not None:
            self._store.known_finite.clear()
        self._companion.adopted(adopted)
        if adopted:
            self._background.call_soon(self._client.progressed)
            if self._loaded is not None:
                self._loaded.adopted()
        if incarnation.learner.non_finite:
            self._reset_non_finite(incarnation)
        return adopted

    def _reset_non_finite(self, incarnation: Incarnation) -> None:
        from anabranch.workers.model.optimizer_state import reset_non_finite

        incarnation.learner.non_finite = False
        self._companion.recovered()
        if count := reset_non_finite(self._optimizers, self._adopter.copies.keys, self._companion.agree):
            log.warning(
                "training diverged (NaN or infinity): continuing from the global model, and resetting the "
                "optimizer state of %d parameters. If this recurs, lower the learning rate or check the data",
                count,
            )  # fmt: skip

    def _exchange_state(self, warm: WarmStart) -> None:
        """Send the optimizer state to a joining worker, or load a peer's."""
        if warm.discard_parts and self._state is not None:
            warm.discard_parts = False
            self._state.drop()
        if not warm.wanted and warm.arrived is None:
            return
        from anabranch.workers.model.optimizer_state import OptimizerState, exchange

        if self._state is None:
            assert self.layout is not None
            only = self._optimizers[0] if len(self._optimizers) == 1 else None
            own = OptimizerState(self._selection, only, names_in(self.layout), self._adopter.copies.keys)
            self._state = self._companion.state_store(own)
        cold = self.warmup_factor < 1.0 and self._companion.may_take_over()  # otherwise warm-up is complete
        if exchange(warm, self._state, self._background.call_soon, wanted=cold):
            self.cold = False
            self._companion.took_over()

    def _answer(self) -> bool:
        """Run a step boundary while idle. Returns whether training continues."""
        self._boundary(self._trained_s)
        self._background.check()
        return not self.stopped

    def _note_loss(self, loss: torch.Tensor | float | None, now: float) -> None:
        if loss is not None and self.wants_loss:
            self._loss_at = now
            self._client.vitals.loss = float(loss if isinstance(loss, (int, float)) else loss.detach())


def closing_limits(drain_s: float | None, final_s: float | None) -> tuple[float, float]:
    """The time limits of `Session.close`, validated and with their defaults."""
    if final_s is None:
        final_s = FINAL_S if drain_s is None else 0.0
    return real("drain_s", LEAVE_S if drain_s is None else drain_s, least=0), real("final_s", final_s, least=0)


def _figure(name: str, value: torch.Tensor | float) -> float | None:
    """Validate a custom metric. Non-finite values become None."""
    if not isinstance(name, str) or not 0 < len(name) <= LABEL_LIMIT:
        raise UsageError(f"log: {name!r:.80} is not a name of 1 to {LABEL_LIMIT} characters")
    number = float(cast("torch.Tensor | float", one_value(f"log: {name}", value)))
    return number if math.isfinite(number) else None
