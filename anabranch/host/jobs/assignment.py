"""Decides which job a script belongs to. There is no I/O here.

A script gets a job only on evidence that it would train that job. Otherwise it is a new experiment.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from anabranch.host.jobs.records import JobRecord
from anabranch.identity.comparison import (
    LENGTH_TOLERANCE,
    WHOLE_FILE,
    ScriptDifference,
    decisive,
    differences,
    is_reordering,
    named,
    other_inputs,
    remedy,
    short_name,
)
from anabranch.identity.disclosure.outlines import sealed
from anabranch.queue.protocol.host import AssignmentRequest, Outline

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
    """`next` starts the next job, which continues the interrupted `job` if there is one. `stop` ends the current."""

    action: Literal["join", "next", "stop", "wait", "refuse"]
    job: int = 0
    says: str = ""
    warns: bool = False
    belongs: Literal["yes", "no", "if it trains"] = "no"  # whether its outline describes the job from now on
    forced: bool = False


class _Match(NamedTuple):
    job: JobRecord
    found: list[ScriptDifference]


class Comparisons:
    """Compares one script with jobs. Each comparison is made once, however long the script waits."""

    def __init__(self, request: AssignmentRequest) -> None:
        self._request = request
        self._found: dict[tuple[int, int], tuple[Outline, list[ScriptDifference]]] = {}

    def with_job(self, job: JobRecord) -> list[ScriptDifference]:
        """Compare with the most similar of the job's scripts."""
        outlines = [one for one in job.outlines if self._request.allows_differences or not one.forced]
        for one in outlines:
            if (job.number, id(one)) not in self._found:  # The entry keeps the outline, and so its id.
                found = differences(self._request.outline, sealed(one), f"job {job.number}")
                self._found[job.number, id(one)] = one, found
        each = (self._found[job.number, id(one)][1] for one in outlines)
        return min(each, key=lambda found: (len(decisive(found)), len(found)), default=[])

    def prepare(self, jobs: Sequence[JobRecord]) -> None:
        """This takes up to a second for 50 jobs, so the host calls it in a thread."""
        for job in jobs:
            self.with_job(job)


def decide(
    request: AssignmentRequest, jobs: Sequence[JobRecord], now: Situation, comparisons: Comparisons | None = None
) -> Decision:
    """`jobs` ends with the current one."""
    current = jobs[-1]
    comparisons = comparisons or Comparisons(request)
    name = request.member
    if name in now.dropped:
        return Decision("refuse", says=f"an operator dropped {name}; `anabranch admit {name}` readmits it")
    if request.job:
        return _chosen(request, jobs, now, comparisons)
    matches = [_Match(job, comparisons.with_job(job)) for job in jobs if job.outlines]
    alike = [match for match in matches if not decisive(match.found)]
    related = _related(request, jobs, now)
    obstacles = {match.job.number: _obstacle(request, match, jobs, now, related) for match in alike}

    def rank(match: _Match) -> tuple[int, ...]:
        """A launch that repeats one training takes the fleet's jobs in order. Any other gets the newest."""
        number = match.job.number
        doubts = sum(one.kind == "doubt" for one in match.found)
        if number in related:
            return (doubts, 0, number)
        return (doubts, 1, -number)

    usable = [match for match in alike if not obstacles[match.job.number]]
    if usable:
        return _give(min(usable, key=rank), current, now)
    if now.phase == "toy":
        return Decision("stop", says="`anabranch worker` had started its example task")
    if not current.outlines:
        return _beside_an_unknown_job(request, current.number, now)
    found = matches[-1].found
    why = obstacles[alike[-1].job.number] if alike else named(found)
    if now.phase not in ("finished", "stopped"):
        if request.allows_differences and not (request.finished or request.left) and (now.busy or not request.again):
            return _give(matches[-1], current, now)
        if now.busy:
            return _beside_a_running_job(request, current, found, why, now)
    return _next(current.number, why, now)


def _state(job: JobRecord, jobs: Sequence[JobRecord], now: Situation) -> str:
    if job is not jobs[-1]:
        is_continued = any(later.continues == job.number for later in jobs)
        if is_continued:
            return "continued"
        if job.interrupted:
            return "interrupted"
        return job.state
    if now.phase in ("finished", "stopped"):
        return now.phase
    return "running" if now.busy else "interrupted"


def _obstacle(
    request: AssignmentRequest, match: _Match, jobs: Sequence[JobRecord], now: Situation, related: set[int]
) -> str:
    """Say why a script does not get a job from which it has no decisive difference, or return ""."""
    job, found = match
    state = _state(job, jobs, now)
    if job.number in request.finished:
        return f"this launch has had the result of job {job.number} already"
    if not {job.number, job.continues}.isdisjoint(request.left):
        return f"this script has left job {job.number} for another training"
    if state == "continued" or (state == "stopped" and job is not jobs[-1]):
        return f"job {job.number} has ended without a result"
    is_one_launch = request.outline.group and any(one.group == request.outline.group for one in job.outlines)
    if is_one_launch and all(one.kind == "unchecked" for one in found):  # A scheduler may start a task very late.
        return ""
    if job.number not in related and request.again:
        return "it is trained again, as --again asks"
    if state == "finished" and job.number not in related:
        return named(found)
    if job is jobs[-1] and state == "interrupted" and not now.has_trained:  # Nothing is lost by starting anew.
        return named([one for one in found if one.kind == "doubt" or one.aspect == "model"])
    return ""


def _related(request: AssignmentRequest, jobs: Sequence[JobRecord], now: Situation) -> set[int]:
    """Return the jobs that were not over when the program was launched, and those that their launches had before."""
    if request.first_job is None:
        first = jobs[-1].number + (now.phase == "finished")
    else:
        first = request.first_job
    related = set(request.joined)
    for job in reversed(jobs):
        state = _state(job, jobs, now)
        is_given_up = request.again and job.number == first and state == "interrupted"
        if job.number >= first and state != "stopped" and not is_given_up:
            related.add(job.number)
        if job.number in related and job.outlines:
            related |= {job.outlines[0].after, job.outlines[0].follows}
    return related


def _chosen(
    request: AssignmentRequest, jobs: Sequence[JobRecord], now: Situation, comparisons: Comparisons
) -> Decision:
    chosen = None
    for job in jobs:
        if job.number == request.job or (chosen is not None and job.continues == chosen.number):
            chosen = job
    if chosen is None or (chosen is not jobs[-1] and _state(chosen, jobs, now) == "stopped"):
        if chosen is None:
            problem = "the host has no such job"
        else:
            problem = "that job has ended without a result"
        return Decision("refuse", says=f"--job {request.job}: {problem}. `anabranch jobs` on the host lists them")
    return _give(_Match(chosen, comparisons.with_job(chosen)), jobs[-1], now)


def _give(match: _Match, current: JobRecord, now: Situation) -> Decision:
    job = match.job
    seen = [one for one in match.found if one.kind != "unchecked"]
    number = job.number
    forced = bool(decisive(seen))
    although = f", although {named(seen)}" if seen else ""
    why = although or ", which has the same code, data and settings"
    anew = "`anabranch launch --again` trains it anew"
    if job is current and now.phase == "stopped":
        return Decision(
            "join", number, f"an operator has stopped job {number}: restarting `up` resumes it, and {anew}", True
        )
    if job is current and now.phase != "finished":
        says = f"this script joins job {number}{why}" + f". It had no workers, and {anew}" * (not now.busy)
        is_site = any(one.aspect == "data" for one in seen)
        return Decision("join", number, says, bool(seen), "if it trains" if forced or is_site else "no", forced)
    if not job.interrupted:
        says = f"job {number} has trained this already, so nothing is trained and the script gets its result"
        return Decision("join", number, f"{says}{although}. {anew}", warns=True)
    if now.busy or (not current.outlines and now.phase == "running"):
        return Decision("wait", says=f"this script continues job {number} once job {current.number} has no workers")
    return Decision("next", number, f"it continues the interrupted job {number}{why}")


def _next(current: int, why: str, now: Situation) -> Decision:
    if now.busy:
        return Decision("wait", says=f"the workers of job {current} are finishing")
    return Decision("next", says=why)


def _beside_an_unknown_job(request: AssignmentRequest, job: int, now: Situation) -> Decision:
    if now.phase == "unused":
        return Decision("join", job, f"this script starts job {job}", belongs="yes")
    if not request.finished and _may_be(request, now):
        return Decision(
            "join", job, f"this script joins job {job}, and compares itself with it", belongs="if it trains"
        )
    if now.phase == "running":  # No script could continue it.
        return Decision("wait", says=f"job {job} is still running: `anabranch stop` on the host ends it")
    return _next(job, f"it is not known to be job {job}", now)


def _may_be(request: AssignmentRequest, now: Situation) -> bool:
    """Whether a job without outlines, from an earlier release or a loop of `anabranch.Job`, may be the script's.
    The script compares itself with it once it has joined."""
    if now.phase != "finished":
        return now.phase == "running"
    outline = request.outline
    is_as_long = math.isclose(outline.steps * outline.batch, now.items, rel_tol=LENGTH_TOLERANCE)
    return not request.again and (is_as_long or outline.steps == now.steps)


def _beside_a_running_job(
    request: AssignmentRequest, job: JobRecord, found: list[ScriptDifference], why: str, now: Situation
) -> Decision:
    if _draws_its_own_trials(request, job, found):
        return Decision(
            "refuse",
            says=f"the same command has chosen other settings on another machine: {named(found)}. The machines would "
            "only take turns, so seed the search, as in TPESampler(seed=0), or give each its own `anabranch up`",
        )
    aspects = {one.aspect for one in decisive(found)}
    if _has_other_data_or_weights(request, job, found):
        return Decision(
            "refuse",
            says=f"job {job.number} runs the same command on another machine, but {named(found)}. {remedy(found)}. "
            "To train a second model with what this machine has, pass `anabranch launch --again`",
        )
    if now.stays or request.joined:
        says = (
            f"job {job.number} is another experiment, and this script comes after it: {named(decisive(found)) or why}"
        )
        may_join = not (request.joined or aspects & {"data", "model"})
        return Decision("wait", says=says + f". `launch --job {job.number}` would join it anyway" * may_join)
    return Decision(
        "refuse",
        says=f"this script differs from the running job: {named(found)}. Launch it after that job, or let it wait "
        f"for its turn with `anabranch up --stay`. {remedy(found)}",
    )


def _draws_its_own_trials(request: AssignmentRequest, job: JobRecord, found: list[ScriptDifference]) -> bool:
    """Whether nothing that the two programs were given explains their different settings."""
    ours = request.outline
    theirs = sealed(job.outlines[0])
    aspects = {one.aspect for one in decisive(found)}
    if not ours.code or ours.code != theirs.code or {job.number, job.continues} & {*request.joined} - {0}:
        return False
    roles = {one.role for pair in other_inputs(ours, theirs).values() for one in pair if one is not None}
    # A script may choose its one training by the machine's name.
    if request.joined:
        is_same_command = roles <= {"machine", "path"}
    else:
        is_same_command = not roles
    return is_same_command and bool(aspects & {"setting", "value"}) and "data" not in aspects


def _has_other_data_or_weights(request: AssignmentRequest, job: JobRecord, found: list[ScriptDifference]) -> bool:
    """Whether the user has evidently meant the script to be a worker of this job, which it cannot be."""
    ours = request.outline
    theirs = sealed(job.outlines[0])
    aspects = {one.aspect for one in decisive(found)}
    if request.again or not aspects & {"data", "model"} or aspects & {"code", "stage"} or ours.key != theirs.key:
        return False
    if {job.number, job.continues} & {*request.joined} - {0}:
        return False
    ignored = {*ours.ignored, *theirs.ignored}
    local = {"machine", "path"} if any(map(is_reordering, found)) else {"machine"}  # A path may select other data.
    for name, (here, there) in other_inputs(ours, theirs).items():
        given = [one for one in (here, there) if one is not None]
        is_excused = short_name(name) in ignored or {one.role for one in given} <= local
        # Files with the same name and other content, or with other names, are the data and not the command.
        is_data = WHOLE_FILE in name or (given[0].digest == given[-1].digest and bool(given[0].file or given[1:]))
        if not (is_excused or is_data):
            return False
    return True
