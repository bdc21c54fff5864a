"""The evaluator: follows the global model, never contributes, measures held-out loss."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist

from anabranch.errors import UsageError
from anabranch.queue.client.url import RunUrl
from anabranch.workers.arguments import real, whole
from anabranch.workers.distributed.island import Island
from anabranch.workers.model.tensors import is_sharded, trainable
from anabranch.workers.session import Session
from anabranch.workers.tasks.base import Batch, Task

POLL_S = 0.1


@torch.no_grad()
def heldout_loss(task: Task, model: torch.nn.Module, batches: Sequence[Batch]) -> float:
    """Mean loss over `batches`, weighted by tokens, in nats per token. `UsageError` if there are none, or one whose
    `tokens` is no whole number of at least 1."""
    if not batches:
        raise UsageError(f"{type(task).__name__}.heldout_batches() gave no batch: there is nothing to measure on")
    model.eval()
    where = next((parameter.device for parameter in model.parameters()), torch.device("cpu"))
    total, tokens = 0.0, 0
    for batch in batches:
        if where.type != "cpu":
            batch = batch.to(where)
        count = whole("tokens of a held-out batch", batch.tokens)
        total += float(task.loss(model, batch)) * count
        tokens += count
    model.train()
    return total / tokens


def evaluate(
    session: Session,
    task: Task,
    model: torch.nn.Module,
    *,
    every_s: float,
    ending: Callable[[], bool],
    on_measured: Callable[[int], object] | None = None,
) -> None:
    """Measure when versions changed: at most every `every_s`, at once in a pause. Then call `on_measured` with the
    tokens that were merged into what was measured."""
    batches = task.heldout_batches()
    for tokens in new_models(session, every_s, ending):
        session.report_heldout(heldout_loss(task, model, batches), tokens)
        if on_measured is not None:
            on_measured(tokens)


def new_models(session: Session, every_s: float, ending: Callable[[], bool] = lambda: False) -> Iterator[int]:
    """Adopt what comes, and give the tokens merged so far whenever the model should be measured, until the run stops:
    when versions changed, at most every `every_s`, at once in a pause."""
    measured: list[int] | None = None
    measured_at = -every_s
    while not session.stopped and not ending():
        session.poll(POLL_S)
        versions = session.versions()
        due = session.paused or time.monotonic() - measured_at >= every_s
        if versions != measured and min(versions) >= 0 and due:
            yield session.tokens
            measured, measured_at = versions, time.monotonic()


def evaluator(
    url: str | RunUrl | None,
    model: torch.nn.Module,
    loss: Callable[[torch.nn.Module], torch.Tensor | float],
    *,
    every_s: float = 5.0,
    name: str | None = None,
    label: str = "",
    timeout_s: float = math.inf,
) -> None:
    """Follow a run with a model of your own and measure it, until the run stops: the status page then has its curve.

    `loss(model)` is the held-out loss, nats per token; it is called in evaluation mode and without gradients, at most
    every `every_s`, whenever the global model has changed. Never contributes. `url` and `timeout_s` as for `join`,
    which says what this raises, too.

    If the model is sharded (FSDP2), all its ranks call this, and `loss` at the same time; the mean of theirs counts.
    """
    models = partial(new_models, every_s=real("every_s", every_s, least=0))
    options: dict[str, Any] = {"name": name, "label": label, "role": "evaluator", "timeout_s": timeout_s}
    if any(is_sharded(parameter) for _, parameter in trainable(model)) and dist.get_world_size() > 1:
        island = Island(url, model, **options)
        with island, island.notice.heeded():
            _measure(island, island.follow(models), model, loss)
    else:
        session = Session(url, model, **options)
        with session, session.notice.heeded():
            _measure(session, models(session), model, loss)


def _measure(
    session: Session | Island,
    models: Iterator[int],
    model: torch.nn.Module,
    loss: Callable[[torch.nn.Module], torch.Tensor | float],
) -> None:
    for tokens in models:
        model.eval()
        with torch.no_grad():
            session.report_heldout(cast("float", loss(model)), tokens)
