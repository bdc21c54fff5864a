"""Decides which job a script belongs to. There is no I/O here."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal

from anabranch.commands.host.matching import LENGTH_TOLERANCE, Difference, differences
from anabranch.commands.host.records import JobRecord
from anabranch.queue.protocol.host import Outline, Request

NAMED = 3  # differences in a message

#: - `unused`: nothing has been trained, and no script's job is declared.
#: - `toy`: `anabranch worker` has brought its default task, although the host waits for a script.
#: - `stopped`: an operator has ended the job early.
Phase = Literal["unused", "toy", "running", "finished", "stopped"]


@dataclass(frozen=True)
class Situation:
    """The state of the current job."""

    phase: Phase
    busy: bool = False  # It has workers, or one is about to join.
    has_trained: bool = False
    stays: bool = False  # `up --stay`
    steps: int = 0  # of its recipe, if it has one
    items: int = 0  # likewise, in all steps
    dropped: Collection[str] = ()


@dataclass(frozen=True)
class Decision:
    """`next` starts the next job for the script, and `stop` ends the current one first."""

    action: Literal["join", "next", "stop", "wait", "refuse"]
    job: int = 0
    says: str = ""
    warns: bool = False
    belongs: Literal["yes", "no", "if it trains"] = "no"  # whether its outline describes the job from now on


def decide(request: Request, jobs: Sequence[JobRecord], now: Situation) -> Decision:
    """`jobs` ends with the current one."""
    current, outline = jobs[-1], request.outline
    if (name := request.member) in now.dropped:
        return Decision("refuse", says=f"an operator dropped {name}; `anabranch admit {name}` readmits it")
    if (known := _known_job(request, jobs, now)) is not None:
        return known
    found = _differences(outline, current)
    why = _named(found) or "it is trained again, as --again asks"
    if now.phase == "toy":
        return Decision("stop", says="`anabranch worker` had started its example task")
    if now.phase == "unused" and not current.outlines:
        return Decision("join", current.number, belongs="yes")
    if not current.outlines:
        why = (
            f"it is the script's next stage after job {outline.after}"
            if outline.after
            else f"it is not job {current.number}"
        )
        if not outline.after and _may_be(request, now):
            return Decision("join", current.number, belongs="if it trains")
    if now.phase in ("finished", "stopped") or not (now.has_trained or now.busy):
        if now.busy:
            return Decision("wait", says=f"the workers of job {current.number} are finishing")
        return Decision("next", says=why)
    return _beside_a_running_job(request, current.number, found, why, now)


def _may_be(request: Request, now: Situation) -> bool:
    """Whether a job without outlines, from an earlier release or a loop of `anabranch.Job`, may be the script's.
    The script compares itself with it once it has joined."""
    if now.phase != "finished":
        return now.phase == "running"
    outline = request.outline
    is_as_long = math.isclose(outline.steps * outline.batch, now.items, rel_tol=LENGTH_TOLERANCE)
    return not request.again and (is_as_long or outline.steps == now.steps)


def _beside_a_running_job(request: Request, job: int, found: list[Difference], why: str, now: Situation) -> Decision:
    if request.allows_differences and not request.outline.after:
        return Decision(
            "join", job, f"this script joins job {job} although {why}", warns=True, belongs="if it trains"
        )
    ending = f"`anabranch stop` on the host ends job {job}"
    if now.stays or request.outline.after:
        idle = "" if now.busy else f". No worker trains it now: {ending}"
        return Decision("wait", says=f"job {job} is another experiment, and this script comes after it: {why}{idle}")
    if any(one.kind == "refused" for one in found):
        return Decision("join", job)
    return Decision(
        "refuse",
        says=f"this script differs from the running job: {why}. Launch it after that job, or let it wait for its "
        "turn with `anabranch up --stay`. If the difference is intended, set ANABRANCH_ALLOW_DIFFERENCES=1",
    )


def _known_job(request: Request, jobs: Sequence[JobRecord], now: Situation) -> Decision | None:
    """Find the job with the fewest differences among those that the script may be a worker of."""
    current, candidates = jobs[-1], []
    related = _related(request, jobs, now)
    for job in (job for job in jobs if job.outlines):
        found = _differences(request.outline, job)
        kinds = {one.kind for one in found}
        if job is current and now.phase in ("unused", "running"):
            fits = kinds <= {"length", "batch", "detail"} and (not kinds or now.has_trained or now.busy)
        elif job is current and now.phase == "stopped":
            fits = not kinds and not request.again
        elif not (now.phase == "finished" if job is current else job.state == "finished"):
            fits = False
        else:
            fits = kinds <= {"batch", "detail"} if job.number in related else not kinds and not request.again
        if fits:
            candidates.append((len(found), -job.number, job, found))
    if not candidates:
        return None
    _, _, job, found = min(candidates, key=lambda candidate: candidate[:2])
    details = _named([one for one in found if one.kind == "detail"])
    if job is current and now.phase == "stopped":
        says = (
            f"an operator has stopped job {job.number}: restarting `up` resumes it, and `launch --again` begins anew"
        )
        return Decision("join", job.number, says, warns=True)
    if job is current and now.phase != "finished":
        says = details and f"this script joins job {job.number} although {details}"
        return Decision("join", job.number, says, warns=True, belongs="yes")
    says = f"job {job.number} has trained this already, so nothing is trained and the script gets its result"
    if job.number not in related and request.outline.arguments not in {one.arguments for one in job.outlines}:
        details = "the script's arguments differ"
    says += f" although {details}" if details else ""
    says += ". `anabranch launch --again` trains it anew"
    return Decision("join", job.number, says, warns=True, belongs="yes" if found else "no")


def _related(request: Request, jobs: Sequence[JobRecord], now: Situation) -> set[int]:
    """Return the jobs that were not over when the program was launched, and their earlier stages."""
    first = jobs[-1].number + (now.phase == "finished") if request.first_job is None else request.first_job
    related = {job.number for job in jobs if job.number >= first and job.state != "stopped"}
    for job in reversed(jobs):
        if job.number in related and job.outlines:
            related.add(job.outlines[0].after)
    return related


def _differences(outline: Outline, job: JobRecord) -> list[Difference]:
    """Compare with the most similar of the job's scripts."""
    each = (differences(outline, one, job.number) for one in job.outlines)
    return min(each, key=lambda found: (_severe(found), len(found)), default=[])


def _severe(found: list[Difference]) -> int:
    return sum(one.kind in ("refused", "experiment") for one in found)


def _named(found: list[Difference]) -> str:
    more = f"; and {len(found) - NAMED} more" if len(found) > NAMED else ""
    return "; ".join(one.text for one in found[:NAMED]) + more
