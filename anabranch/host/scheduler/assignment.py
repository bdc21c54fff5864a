"""Decides which job a script belongs to. There is no I/O here.

A script gets a job only on evidence that it would train that job. Otherwise it is a new experiment.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from anabranch.host.scheduler.records import JobRecord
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
from anabranch.queue.protocol.host import AssignmentRequest, Outline

#: - `unused`: nothing has been trained, and no script's job is declared.
#: - `toy`: `anabranch worker` has brought its default task, although the host waits for a script.
#: - `stopped`: an operator has ended the job early.
Phase = Literal["unused", "toy", "running", "finished", "stopped"]
#: Whether a script's outline describes its job from now on.
Belongs = Literal["yes", "no", "if it trains"]

HOW_TO_TRAIN_AGAIN = "`anabranch launch --again` trains it anew"


@dataclass(frozen=True)
class HostSituation:
    """The state of the host's current job, by which the host decides what to do with a new script."""

    phase: Phase
    busy: bool = False  # It has workers, or one is about to join.
    has_trained: bool = False
    stays: bool = False  # `up --stay`
    steps: int = 0  # of its recipe, if it has one
    items: int = 0  # likewise, in all steps
    dropped: Collection[str] = ()
    has_past: bool = False  # It is an unchanged loop's, and the host has the weights of all of its pauses.


@dataclass(frozen=True)
class Decision:
    """What the host does about a script's request.

    `next` starts the next job, which continues the interrupted `job` if there is one. `stop` ends the current job,
    and the script waits meanwhile.
    """

    action: Literal["join", "next", "stop", "wait", "refuse"]
    job: int = 0
    says: str = ""  # the message for the script's user
    warns: bool = False  # That message is a warning.
    belongs: Belongs = "no"
    forced: bool = False  # The script joins despite a decisive difference.


class _JobMatch(NamedTuple):
    job: JobRecord
    differing: list[ScriptDifference]


class Comparisons:
    """Compares one script with jobs. Each comparison is made once, however long the script waits."""

    def __init__(self, request: AssignmentRequest) -> None:
        self._request = request
        self._cache: dict[tuple[int, int], tuple[Outline, list[ScriptDifference]]] = {}

    def with_job(self, job: JobRecord) -> list[ScriptDifference]:
        """Return the differences from the most similar of the job's scripts."""
        results = []
        for outline in job.outlines:
            if outline.forced and not self._request.allows_differences:
                continue
            key = (job.number, id(outline))
            if key not in self._cache:  # The entry keeps the outline alive, and so keeps its id from being reused.
                self._cache[key] = (outline, differences(self._request.outline, outline, f"job {job.number}"))
            _, differing = self._cache[key]
            results.append(differing)
        return min(results, key=lambda differing: (len(decisive(differing)), len(differing)), default=[])

    def prepare(self, jobs: Sequence[JobRecord]) -> None:
        """Compare in advance. This takes up to a second for 50 jobs, so the host calls it in a thread."""
        for job in jobs:
            self.with_job(job)


def decide(
    request: AssignmentRequest,
    jobs: Sequence[JobRecord],
    situation: HostSituation,
    comparisons: Comparisons | None = None,
) -> Decision:
    """Decide which job a script gets. `jobs` ends with the current one, which `situation` describes.

    A job that the user has named comes first, and then one from which the script has no decisive difference. Without
    either, the script is a new experiment, which starts the next job once the current one has no workers.
    """
    current = jobs[-1]
    comparisons = comparisons or Comparisons(request)
    name = request.member
    if name in situation.dropped:
        return Decision("refuse", says=f"an operator dropped {name}; `anabranch admit {name}` readmits it")
    if request.job:
        return _decide_named_job(request, jobs, situation, comparisons)
    matches = [_JobMatch(job, comparisons.with_job(job)) for job in jobs if job.outlines]
    similar = [match for match in matches if not decisive(match.differing)]
    related = _related_jobs(request, jobs, situation)
    obstacles = {match.job.number: _obstacle(request, match, jobs, situation, related) for match in similar}

    usable = [match for match in similar if not obstacles[match.job.number]]
    if usable:
        return _give_job(min(usable, key=lambda match: _rank(match, related)), current, situation)
    if situation.phase == "toy":
        return Decision("stop", says="`anabranch worker` had started its example task")
    if not current.outlines:
        return _decide_beside_unknown_job(request, current.number, situation)
    differing = matches[-1].differing
    why = obstacles[similar[-1].job.number] if similar else named(differing)
    if situation.phase not in ("finished", "stopped"):
        is_first_training = not (request.finished or request.left)
        if request.allows_differences and is_first_training and (situation.busy or not request.again):
            return _give_job(matches[-1], current, situation)
        if situation.busy:
            return _decide_beside_running_job(request, current, differing, why, situation)
    return _start_next_job(current.number, why, situation)


def _rank(match: _JobMatch, related: set[int]) -> tuple[int, ...]:
    """Order the jobs that a script could get, the best first.

    A launch that repeats one training takes the fleet's jobs in order. Any other gets the newest.
    """
    number = match.job.number
    doubts = len([difference for difference in match.differing if difference.kind == "doubt"])
    if number in related:
        return (doubts, 0, number)
    return (doubts, 1, -number)


def _state_of(job: JobRecord, jobs: Sequence[JobRecord], situation: HostSituation) -> str:
    if job is not jobs[-1]:
        is_continued = any(later.continues == job.number for later in jobs)
        if is_continued:
            return "continued"
        if job.interrupted:
            return "interrupted"
        return job.state
    if situation.phase in ("finished", "stopped"):
        return situation.phase
    return "running" if situation.busy else "interrupted"


def _obstacle(
    request: AssignmentRequest,
    match: _JobMatch,
    jobs: Sequence[JobRecord],
    situation: HostSituation,
    related: set[int],
) -> str:
    """Say why a script does not get a job from which it has no decisive difference, or return ""."""
    job, differing = match
    state = _state_of(job, jobs, situation)
    if job.number in request.finished:
        return f"this launch has had the result of job {job.number} already"
    if not {job.number, job.continues}.isdisjoint(request.left):
        return f"this script has left job {job.number} for another training"
    if state == "continued" or (state == "stopped" and job is not jobs[-1]):
        return f"job {job.number} has ended without a result"
    is_one_launch = request.outline.group and any(other.group == request.outline.group for other in job.outlines)
    if is_one_launch and all(
        difference.kind == "unchecked" for difference in differing
    ):  # A scheduler may start a task very late.
        return ""
    if job.number not in related and request.again:
        return f"this launch trains anew, and does not continue job {job.number}"
    if state == "finished" and job.number not in related:
        return named(differing)
    if job is jobs[-1] and state == "interrupted" and not situation.has_trained:  # Nothing is lost by starting anew.
        return named(
            [difference for difference in differing if difference.kind == "doubt" or difference.aspect == "model"]
        )
    return ""


def _related_jobs(request: AssignmentRequest, jobs: Sequence[JobRecord], situation: HostSituation) -> set[int]:
    """Return the jobs that were not over when the program was launched, and those that their launches had before."""
    if request.first_job is not None:
        first = request.first_job
    elif situation.phase == "finished":
        first = jobs[-1].number + 1
    else:
        first = jobs[-1].number
    related = set(request.joined)
    takes_over = request.takes_over and situation.has_past and first == jobs[-1].number
    for job in reversed(jobs):
        state = _state_of(job, jobs, situation)
        is_given_up = request.again and job.number == first and state == "interrupted" and not takes_over
        if job.number >= first and state != "stopped" and not is_given_up:
            related.add(job.number)
        if job.number in related and job.outlines:
            related |= {job.outlines[0].after, job.outlines[0].follows}
    return related


def _decide_named_job(
    request: AssignmentRequest, jobs: Sequence[JobRecord], situation: HostSituation, comparisons: Comparisons
) -> Decision:
    """Follow `launch --job`, to the latest continuation of that job."""
    chosen = None
    for job in jobs:
        if job.number == request.job or (chosen is not None and job.continues == chosen.number):
            chosen = job
    if chosen is None or (chosen is not jobs[-1] and _state_of(chosen, jobs, situation) == "stopped"):
        if chosen is None:
            problem = "the host has no such job"
        else:
            problem = "that job has ended without a result"
        return Decision("refuse", says=f"--job {request.job}: {problem}. `anabranch jobs` on the host lists them")
    return _give_job(_JobMatch(chosen, comparisons.with_job(chosen)), jobs[-1], situation)


def _give_job(match: _JobMatch, current: JobRecord, situation: HostSituation) -> Decision:
    """Let a script join the job that it matches, receive its result, or continue it."""
    job = match.job
    number = job.number
    noticed = [difference for difference in match.differing if difference.kind != "unchecked"]
    although = f", although {named(noticed)}" if noticed else ""
    why = although or ", which has the same code, data and settings"
    if job is current and situation.phase == "stopped":
        message = f"an operator has stopped job {number}: restarting `up` resumes it, and {HOW_TO_TRAIN_AGAIN}"
        return Decision("join", number, message, warns=True)
    if job is current and situation.phase != "finished":
        message = f"this script joins job {number}{why}"
        if not situation.busy:
            message += f". It had no workers, and {HOW_TO_TRAIN_AGAIN}"
        forced = bool(decisive(noticed))
        has_own_data = any(difference.aspect == "data" for difference in noticed)
        belongs: Belongs = "if it trains" if forced or has_own_data else "no"
        return Decision("join", number, message, warns=bool(noticed), belongs=belongs, forced=forced)
    if not job.interrupted:
        message = f"job {number} has trained this already, so nothing is trained and the script gets its result"
        return Decision("join", number, f"{message}{although}. {HOW_TO_TRAIN_AGAIN}", warns=True)
    if situation.busy or (not current.outlines and situation.phase == "running"):
        return Decision("wait", says=f"this script continues job {number} once job {current.number} has no workers")
    return Decision("next", number, f"it continues the interrupted job {number}{why}")


def _start_next_job(current: int, why: str, situation: HostSituation) -> Decision:
    if situation.busy:
        return Decision("wait", says=f"the workers of job {current} are finishing")
    return Decision("next", says=why)


def _decide_beside_unknown_job(request: AssignmentRequest, job: int, situation: HostSituation) -> Decision:
    """Decide while no script has described the current job."""
    if situation.phase == "unused":
        return Decision("join", job, f"this script starts job {job}", belongs="yes")
    if not request.finished and _may_be_scripts_job(request, situation):
        return Decision(
            "join", job, f"this script joins job {job}, and compares itself with it", belongs="if it trains"
        )
    if situation.phase == "running":  # No script could continue it.
        return Decision("wait", says=f"job {job} is still running: `anabranch stop` on the host ends it")
    return _start_next_job(job, f"it is not known to be job {job}", situation)


def _may_be_scripts_job(request: AssignmentRequest, situation: HostSituation) -> bool:
    """Whether a job without outlines, from an earlier release or a loop of `anabranch.Job`, may be the script's.
    The script compares itself with it once it has joined."""
    if situation.phase != "finished":
        return situation.phase == "running"
    outline = request.outline
    is_as_long = math.isclose(outline.steps * outline.batch, situation.items, rel_tol=LENGTH_TOLERANCE)
    return not request.again and (is_as_long or outline.steps == situation.steps)


def _decide_beside_running_job(
    request: AssignmentRequest, job: JobRecord, differing: list[ScriptDifference], why: str, situation: HostSituation
) -> Decision:
    """Let another experiment wait for its turn, unless it looks like a mistake."""
    if _draws_its_own_trials(request, job, differing):
        return Decision(
            "refuse",
            says=f"the same command has chosen other settings on another machine: {named(differing)}. The "
            "machines would only take turns, so seed the search, as in TPESampler(seed=0), or give each its own "
            "`anabranch up`",
        )
    aspects = {difference.aspect for difference in decisive(differing)}
    if _has_other_data_or_weights(request, job, differing):
        return Decision(
            "refuse",
            says=f"job {job.number} runs the same command on another machine, but {named(differing)}. "
            f"{remedy(differing)}. To train a second model with what this machine has, pass "
            "`anabranch launch --again`",
        )
    if situation.stays or request.joined:
        reason = named(decisive(differing)) or why
        message = f"job {job.number} is another experiment, and this script comes after it: {reason}"
        if not request.joined and not aspects & {"data", "model"}:
            message += f". `launch --job {job.number}` would join it anyway"
        return Decision("wait", says=message)
    return Decision(
        "refuse",
        says=f"this script differs from the running job: {named(differing)}. Launch it after that job, or let it "
        f"wait for its turn with `anabranch up --stay`. {remedy(differing)}",
    )


def _has_joined(request: AssignmentRequest, job: JobRecord) -> bool:
    """Whether the script's program has been in this job before, or in the one that it continues."""
    return job.number in request.joined or (job.continues != 0 and job.continues in request.joined)


def _draws_its_own_trials(request: AssignmentRequest, job: JobRecord, differing: list[ScriptDifference]) -> bool:
    """Whether nothing that the two programs were given explains their different settings."""
    ours = request.outline
    theirs = job.outlines[0]
    aspects = {difference.aspect for difference in decisive(differing)}
    if not ours.code or ours.code != theirs.code or _has_joined(request, job):
        return False
    roles = set()
    for pair in other_inputs(ours, theirs).values():
        roles |= {value.role for value in pair if value is not None}
    # A script may choose its one training by the machine's name.
    if request.joined:
        is_same_command = roles <= {"machine", "path"}
    else:
        is_same_command = not roles
    return is_same_command and bool(aspects & {"setting", "value"}) and "data" not in aspects


def _has_other_data_or_weights(request: AssignmentRequest, job: JobRecord, differing: list[ScriptDifference]) -> bool:
    """Whether the user has evidently meant the script to be a worker of this job, which it cannot be."""
    ours = request.outline
    theirs = job.outlines[0]
    aspects = {difference.aspect for difference in decisive(differing)}
    if request.again or not aspects & {"data", "model"} or aspects & {"code", "stage"} or ours.key != theirs.key:
        return False
    if _has_joined(request, job):
        return False
    ignored = {*ours.ignored, *theirs.ignored}
    local = (
        {"machine", "path"} if any(map(is_reordering, differing)) else {"machine"}
    )  # A path may select other data.
    for name, (here, there) in other_inputs(ours, theirs).items():
        given = [value for value in (here, there) if value is not None]
        is_excused = short_name(name) in ignored or {value.role for value in given} <= local
        # Files with the same name and other content, or with other names, are the data and not the command.
        is_data = WHOLE_FILE in name or (given[0].digest == given[-1].digest and bool(given[0].file or given[1:]))
        if not (is_excused or is_data):
            return False
    return True
