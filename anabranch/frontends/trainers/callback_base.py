"""The base of the trainer callbacks: joins when training begins, and leaves exactly once."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from numbers import Real
from types import TracebackType
from typing import Any, NoReturn, Self

import torch

from anabranch.engines.history import own_folder
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.engines.selection import join_job
from anabranch.errors import UsageError
from anabranch.hook import earlier_files
from anabranch.hook.options import with_launch_options
from anabranch.identity.disclosure.schema import is_needed_metric
from anabranch.identity.script import Script
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import DATASET_SIZE
from anabranch.workers.common.arguments import real
from anabranch.workers.common.notes import is_rank_0, show
from anabranch.workers.joining import join
from anabranch.workers.member.versions.final_model import FINAL_S
from anabranch.workers.model.optimizer_copies import OnAdopt, Optimizers
from anabranch.workers.model.selection import AlsoSync
from anabranch.workers.session.participation import Participation

log = logging.getLogger("anabranch.worker")

_JOIN_OPTIONS = ("name", "label", "duty", "warm_start", "on_adopt", "offload_base", "also_sync", "allow_differences")


@dataclass(eq=False, repr=False)  # The URL contains a password.
class CallbackBase:
    """Base class of the Hugging Face and Lightning callbacks, which owns the session while a trainer trains.

    As a context manager, it leaves without contributing if training fails, since a half-finished step is
    inconsistent. Otherwise a failed worker stays in the run until its process exits or the callback trains again.
    The fields are the arguments that all callbacks share, and each callback documents them.
    """

    url: str | RunUrl | None
    _: KW_ONLY
    name: str | None = None
    label: str = ""
    duty: float = 1.0
    offload_base: bool = False
    warm_start: bool = False
    on_adopt: OnAdopt | None = None
    reseed: bool = True
    final_s: float = FINAL_S
    share_job: bool = False
    own_data: bool = False
    also_sync: AlsoSync | None = None
    processor: object = None
    allow_differences: bool = False

    def __post_init__(self) -> None:
        if self.own_data and not self.share_job:
            raise UsageError("own_data=True needs share_job=True: without a shared job, a worker uses its own data")
        self.final_s = real("final_s", self.final_s, least=0)
        self.duty = real("duty", self.duty, above=0, most=1)
        self.session: Participation | None = None
        self._warned = False
        self._unshown: set[str] = set()
        self.loop: Any = None  # the trainer's part in a shared job, while it trains
        self._heeding = ExitStack()  # holds the signal handlers during training

    def __getstate__(self) -> dict[str, Any]:
        """A copy has not joined. A loader's process gets one with the trainer, unless it is a fork."""
        return vars(self) | {"session": None, "loop": None, "_heeding": ExitStack()}

    @property
    def _reseed(self) -> bool:
        """Whether to reseed the loader. The workers of a shared job need one order."""
        return self.reseed and not self.share_job

    def _join(
        self,
        model: torch.nn.Module,
        optimizer: Optimizers,
        processors: Iterable[Any] = (),
        script: Script | None = None,
        **options: Any,
    ) -> Participation:
        """Join with these `options` of `join`, and the first usable of the `processors`. A `script` joins its job."""
        usable = (candidate for candidate in (self.processor, *processors) if hasattr(candidate, "save_pretrained"))
        options = {name: getattr(self, name) for name in _JOIN_OPTIONS} | options | {"processor": next(usable, None)}
        if script is None:
            session = join(self.url, model, optimizer, **options)
            self.session = session
        else:
            if own_folder():
                earlier_files.note_needs(own_folder(), needs_own_files=False)
            session = join_job(self.url, model, optimizer, script, **options, step=script.start)
            self.session = session
        self._heeding.enter_context(session.notice.heeded())
        _announce(session, counts_tokens=not self.share_job)
        if not self.share_job and not self._warned and is_rank_0():
            self._warned = True
            log.warning(
                "epochs and the learning-rate schedule are per worker, so more machines do not finish sooner. To "
                "divide one job among them, pass share_job=True to the callback, or use `anabranch launch`"
            )
        return session

    def _report_dataset_size(self, loaders: Iterable[Any]) -> None:
        """Report it in every run: an operator may set `merge.weighting = "dataset"` while this worker trains."""
        size = 0
        with suppress(AttributeError, TypeError, NotImplementedError):  # a stream has no length
            size = sum(len(loader.dataset) for loader in loaders)
        if size and self.session is not None:
            self.session.log({DATASET_SIZE: size})

    def _report_metrics(self, metrics: Mapping[str, Any]) -> None:
        """Show the trainer's scalar evaluation metrics on the status page."""
        is_site = with_launch_options(own_data=self.own_data)["own_data"]
        for name, value in metrics.items():
            scalar = isinstance(value, Real) or (isinstance(value, torch.Tensor) and value.numel() == 1)
            if is_site and not is_needed_metric(name):
                continue
            if scalar and self.session is not None and name not in self._unshown:
                try:
                    self.session.log({name: value})
                except UsageError as error:
                    self._unshown.add(name)
                    log.warning("the metric %s is not shown on the status page: %s", name, error)

    def close(self, reason: str = "done") -> None:
        """Leave the run without contributing, if training did not end normally. Safe to call twice."""
        self._leave(reason, contribute=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.close("training was interrupted")
        elif (session := self._let_go()) is not None:
            session.__exit__(kind, error, trace)

    def leave_job(
        self, share: JobWorker, reason: str | None = None, exit_with: type[SystemExit] = SystemExit
    ) -> NoReturn:
        """Leave an unfinished job with a last contribution, and end the script."""
        self._let_go()
        share.leave(reason, exit_with)

    @contextmanager
    def ending(self, share: JobWorker) -> Iterator[None]:
        """Leave a finished job after the script's last hooks, which may replace the weights by an average."""
        session = self.session
        assert session is not None
        yield
        share.result.share_average(is_last_chance=True)
        if session.notice.reason is not None:  # A signal must still end the script.
            self.leave_job(share)
        self._end()

    def _end(self) -> None:
        """Leave at the end of training, with a last contribution, and load the latest global model."""
        session = self.session
        self._leave((session.stopped if session is not None else None) or "done", contribute=True)

    def _leave(self, reason: str, *, contribute: bool) -> None:
        session = self._let_go()
        if session is not None:
            session.close(reason, contribute=contribute, final_s=self.final_s)

    def _let_go(self) -> Participation | None:
        self._heeding.close()
        session = self.session
        self.session = None
        return session


def _announce(session: Participation, *, counts_tokens: bool) -> None:
    joined = f"joined the run as {session.name}"
    if counts_tokens:  # A job counts steps, and its examples may be images.
        joined += f", after {session.tokens:,} merged tokens"
    show(f"not training: {session.stopped}" if session.stopped else joined)
