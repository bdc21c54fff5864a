"""The scripts that were told to join a job. Such a job counts as busy, even before the script has arrived."""

from __future__ import annotations

from dataclasses import dataclass

from anabranch.queue.protocol.host import Outline


@dataclass
class Ticket:
    """The host's record of a script that it has told to join a job, kept until the script has left that job."""

    job: int
    member: str
    launch: str  # the id of its launcher, or "" if the host knows of none
    expires_at: float  # by when it must have joined. This moves on while the script is in the run.
    outline: Outline | None = None  # that describes the job if the script trains in it


class Tickets:
    """The list of scripts that the host has admitted to a job. Only the dispatcher changes it."""

    def __init__(self) -> None:
        self.all: list[Ticket] = []

    def has_job(self, number: int) -> bool:
        """Whether any script is in this job, or on its way there."""
        return any(ticket.job == number for ticket in self.all)

    def remove_member(self, name: str) -> None:
        """Forget a worker's earlier admission, because it asks again."""
        self.all = [ticket for ticket in self.all if ticket.member != name]

    def remove_job(self, number: int) -> None:
        """Forget the admissions to a job that has given way to the next."""
        self.all = [ticket for ticket in self.all if ticket.job != number]
