"""Keeps the current job's record up to date with its run."""

from __future__ import annotations

import math
import time

from anabranch.host.jobs.records import JobRecord, Metric
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.reporting.history import RUN
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.term import Term

POINTS = 60  # of a curve
MOST_WORKERS = 64


def follow(job: JobRecord, synchronizer: Synchronizer, term: Term, passed_s: float) -> None:
    """`passed_s` is the time since the last call."""
    state = term.core.state
    checkpoints = synchronizer.checkpoints
    finished = state.job is not None and state.job.stage == "trained"
    if job.state == "training":
        names = [member.name for member in state.members.values() if member.is_worker]
        job.workers = list(dict.fromkeys([*job.workers, *names]))[:MOST_WORKERS]
        job.task = job.task or next((m.register.task for m in state.members.values() if m.register.task), "")
        if job.began is None and names:
            job.began = time.time()
        if job.began is None:
            job.seconds = None
        else:
            job.seconds = max(0.0, time.time() - job.began)
    if finished:
        job.state = "finished"
    elif state.stopped:
        job.state = "stopped"
    else:
        job.state = "training"
    if state.job is not None and state.job.stage == "training" and (now := progress.speedup(state, state.job)):
        job.sampled_s += passed_s
        if job.speedup is None:
            job.speedup = now
        else:
            job.speedup = job.speedup + (now - job.speedup) * passed_s / job.sampled_s
    listed = checkpoints.listed if checkpoints is not None else []
    # The export should be the model that the scripts have ended on. A new leader forgets that they loaded the best.
    wants_best = not job.outlines or job.exported == "best" or state.job_end.best != "unwanted"
    if wants_best and any(one.best for one in listed):
        job.exported = "best"
    elif listed:
        job.exported = "newest"
    columns = term.history.run.columns(RUN)
    if state.job is not None:
        length = progress.length(state, state.job)
    else:
        length = None
    if state.job is not None and length and not finished:
        done = min(1.0, state.job.done / length)
    else:
        done = 1.0
    job.curve = _curve(list(zip(columns["tokens"], columns["loss"], strict=True)), state.tokens, done)
    job.heldout = _curve(list(state.heldout), state.tokens, done)
    scores = [one.score for one in listed if one.score is not None]
    if job.heldout:
        job.metric = Metric(name="held-out loss", value=job.heldout[-1][1])
    elif scores:
        job.metric = Metric(name="score", value=scores[-1])
    elif job.curve:  # One step's loss is noisy.
        last = [loss for _, loss in job.curve[-max(1, len(job.curve) // 10) :]]
        job.metric = Metric(name="training loss", value=sum(last) / len(last))


def _curve(points: list[tuple[int, float | None]], tokens: int, done: float) -> list[tuple[float, float]]:
    """Thin out the points, and replace their tokens by the share of the job, of which `tokens` are `done`."""
    last = {at: loss for at, loss in points if loss is not None and math.isfinite(loss)}
    known = [(round(min(1.0, at / max(1, tokens)) * done, 4), loss) for at, loss in last.items()]
    if not known:
        return []
    return known[:: -math.ceil(len(known) / POINTS)][::-1]
