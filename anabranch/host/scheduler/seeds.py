"""Tells launchers which seeds have had their turn (`launch/local/seeds.py`). There is no I/O here.

A draw is *spent* once its latest job is over, and one of that job's programs has ended too. Until then, a machine may
still come to join that job, or the program's next stage.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from anabranch.host.scheduler.records import JobRecord
from anabranch.queue.protocol.host import AssignmentRequest, Notice

MAX_JOBS_IN_NOTICE = 1000


@dataclass
class _SeedUse:
    job: int  # the latest one that a script with this draw has got
    launches: set[str] = field(default_factory=set)  # of that job


class Draws:
    """Remembers which job has used each random seed (*draw*), so that later launches get a new one."""

    def __init__(self) -> None:
        self._uses: dict[int, _SeedUse] = {}  # by draw

    def note_join(self, draw: int, job: int, launch: str) -> None:
        """Record that a script has got a job.

        A script may get a job that began with another draw, and the job's record does not show that.
        """
        use = self._use(draw, job)
        if use.job == job and launch:
            use.launches.add(launch)

    def _use(self, draw: int, job: int) -> _SeedUse:
        if draw not in self._uses or self._uses[draw].job < job:
            self._uses[draw] = _SeedUse(job)
        return self._uses[draw]

    def notice(self, jobs: Sequence[JobRecord], present: Collection[str], salt: str, *, has_workers: bool) -> Notice:
        """Return what a launcher needs to choose its seed.

        `jobs` ends with the current one, and `present` has the launches that are running.
        """
        current = jobs[-1]
        recent = {job.number: job for job in jobs[-MAX_JOBS_IN_NOTICE:]}
        outlines = {number: job.outlines[0] for number, job in recent.items() if job.outlines}
        for number, outline in outlines.items():
            self._use(outline.draw, number)
        self._uses = {draw: use for draw, use in self._uses.items() if draw and use.job in recent}
        spent = []
        for draw, use in self._uses.items():
            if not _is_over(recent[use.job]):
                use.launches.intersection_update(present)
            elif not use.launches or not use.launches.issubset(present):
                spent.append(draw)
        draws = {number: outline.draw for number, outline in outlines.items()}
        is_training = current.state == "training"
        return Notice(
            first_job=current.number if is_training else current.number + 1,
            salt=salt,
            draws=draws,
            running_draw=draws.get(current.number, 0) if has_workers and is_training else 0,
            spent_draws=spent,
            group_draws={first.draw_group: first.draw for first in outlines.values() if first.draw_group},
        )


def _is_over(job: JobRecord) -> bool:
    """Restarting `up` resumes a stopped job, unless another has followed it."""
    return job.state == "finished" or (job.state == "stopped" and job.closed)


def repeated_draw(request: AssignmentRequest, earlier: Sequence[JobRecord]) -> str:
    """Return a warning for a script that starts a job with the draw of another launch's job, or ""."""
    outline = request.outline
    if not outline.draw or outline.own_data or request.joined:
        return ""
    for job in reversed(earlier):
        if job.outlines and job.outlines[0].draw == outline.draw:
            return (
                f"It was launched before job {job.number} was over, and so has that job's random start. If it "
                "draws the name of its output without a seed, stop it and launch it with --again"
            )
    return ""
