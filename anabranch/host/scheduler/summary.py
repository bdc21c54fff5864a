"""Keeps the current job's record up to date with its run."""

from __future__ import annotations

import math
import time

from anabranch.host.scheduler.records import JobRecord, Metric
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.state import Departed, Member, State
from anabranch.orchestrator.reporting.history import RUN
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.term import Term

MAX_POINTS = 60  # of a curve
MAX_WORKERS = 64


def update(job: JobRecord, synchronizer: Synchronizer, term: Term, passed_s: float) -> None:
    """Copy the run's progress and result into the record. `passed_s` is the time since the last call."""
    state = term.core.state
    checkpoints = synchronizer.checkpoints.listed if synchronizer.checkpoints is not None else []
    if job.state == "training":
        _update_workers_and_time(job, state, term.history.training_s)
    if state.job is not None and state.job.stage == "trained":
        job.state = "finished"
    elif state.stopped:
        job.state = "stopped"
    else:
        job.state = "training"
    job.interruption = _interruption(state) if job.state == "training" else ""
    _update_speedup(job, state, passed_s)

    # The export should be the model that the scripts have ended on. A new leader forgets that they loaded the best.
    wants_best = not job.outlines or job.exported == "best" or state.job_end.best != "unwanted"
    if wants_best and any(checkpoint.best for checkpoint in checkpoints):
        job.exported = "best"
    elif checkpoints:
        job.exported = "newest"

    columns = term.history.run.columns(RUN)
    done = _share_done(state)
    tokens = state.tokens + (state.lockstep.tokens if state.lockstep is not None else 0)
    job.curve = _curve(list(zip(columns["tokens"], columns["loss"], strict=True)), tokens, done)
    job.heldout = _curve(list(state.heldout), tokens, done)
    scores = [checkpoint.score for checkpoint in checkpoints if checkpoint.score is not None]
    _update_metric(job, scores, term.history.loss)


def _update_workers_and_time(job: JobRecord, state: State, training_s: float) -> None:
    names = [member.name for member in state.members.values() if member.is_worker]
    job.workers = list(dict.fromkeys([*job.workers, *names]))[:MAX_WORKERS]
    for member in state.members.values():
        job.task = job.task or member.register.task
    if job.began is None and names:
        job.began = time.time()
    job.seconds = None if job.began is None else training_s


def _interruption(state: State) -> str:
    """Say why the job's last worker has gone, or return "" while it has one."""
    workers: list[Departed | Member] = [one for one in state.departed if one.role == "worker"]
    workers += [one for one in state.members.values() if one.is_worker]
    if not workers or not all(one.gone for one in workers):
        return ""
    last = max(workers, key=lambda one: one.seen_at)
    return f"its last worker was {last.name}: {last.gone}"


def _update_speedup(job: JobRecord, state: State, passed_s: float) -> None:
    """Keep the mean of an estimate over the time for which it was known. A measurement covers the whole job."""
    if state.job is None or state.job.stage != "training":
        return
    speedup = progress.speedup(state, state.job)
    if not speedup:
        return
    job.sampled_s += passed_s
    if job.speedup is None or progress.measured_speedup(state, state.job) is not None:
        job.speedup = speedup
    else:
        job.speedup += (speedup - job.speedup) * passed_s / job.sampled_s


def _update_metric(job: JobRecord, scores: list[float], loss: float | None) -> None:
    if job.heldout:
        job.metric = Metric(name="held-out loss", value=job.heldout[-1][1])
    elif scores:
        job.metric = Metric(name="score", value=scores[-1])
    elif loss is not None and math.isfinite(loss):
        job.metric = Metric(name="training loss", value=loss)


def _share_done(state: State) -> float:
    """Return the trained share of the job. One of unknown length counts as complete, so that its curve is whole."""
    if state.job is None or state.job.stage == "trained":
        return 1.0
    length = progress.length(state, state.job)
    return min(1.0, state.job.done / length) if length else 1.0


def _curve(points: list[tuple[int, float | None]], tokens: int, done: float) -> list[tuple[float, float]]:
    """Thin out the points, and replace their tokens by the share of the job, of which `tokens` are `done`."""
    losses = {at_tokens: loss for at_tokens, loss in points if loss is not None and math.isfinite(loss)}
    curve = []
    for at_tokens, loss in losses.items():
        share = min(1.0, at_tokens / max(1, tokens)) * done
        curve.append((round(share, 4), loss))
    if not curve:
        return []
    stride = math.ceil(len(curve) / MAX_POINTS)
    first = (len(curve) - 1) % stride  # The last point is always kept.
    return curve[first::stride]
