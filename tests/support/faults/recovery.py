"""Checks that a run recovers after a server fault."""

from __future__ import annotations

from pathlib import Path

from anabranch.queue.client.streams import send_command
from anabranch.queue.client.url import RunUrl
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.learner import NewVersion
from anabranch.workers.member.synthetic import SyntheticWorker
from tests.support.faults import lives
from tests.support.faults.lives import stored_run
from tests.support.harness import Bench, each_life
from tests.support.wait import wait_until


async def checkpointed(run: Bench) -> None:
    """A checkpoint of this moment, on command."""
    checkpoints = run.synchronizer.checkpoints
    assert checkpoints is not None
    before = checkpoints.latest
    await send_command(run.redis, run.keys, "checkpoint")
    await wait_until(lambda: checkpoints.latest != before, "a checkpoint is written")


class Witness:
    """Remembers the bits of every version that members saw; the same name must never come back with others."""

    def __init__(self) -> None:
        self.seen: dict[tuple[str, int, int], bytes] = {}
        self.broken: list[tuple[str, int, int]] = []

    def watch(self, worker: SyntheticWorker) -> None:
        def watched(life: Incarnation) -> None:
            offer = life.learner.offer

            def note(version: NewVersion) -> None:
                name = (version.timeline, version.fragment, version.version)
                if self.seen.setdefault(name, version.digest) != version.digest:
                    self.broken.append(name)
                offer(version)

            life.learner.offer = note

        each_life(worker.client, watched)


async def several_more(url: RunUrl, directory: Path | None = None) -> None:
    """Wait until several versions more are stored."""
    async with stored_run(url) as stored:
        target = sum(await stored.versions()) + 4

        async def reached() -> bool:
            return sum(await stored.versions()) >= target

        try:
            await wait_until(reached, f"{target} versions are stored")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{lives.last_words(directory) if directory else ''}") from None


async def check_books(run: Bench, names: set[str]) -> None:
    """Every worker takes part, its books agree, and those of former lives are closed without a rest."""

    def settled() -> bool:
        members = run.state.members.values()
        return {m.name for m in members if m.live and m.last_round} == names == {m.name for m in members}

    await wait_until(settled, "everybody takes part, former lives are closed")
    await run.settle()

    await wait_until(lambda: not any(any(m.imbalances.values()) for m in run.state.members.values()), "books agree")
    assert run.state.counts.get("ledger mismatches", 0) == 0
    for gone in run.state.departed:
        rest = gone.processed - gone.applied - gone.rejected - gone.discarded - gone.lost
        assert abs(rest) < 1e-6, gone
