"""Blobs are deleted as soon as no member needs them, and no sooner."""

import pytest

from anabranch.orchestrator.housekeeping import retention
from anabranch.orchestrator.model import initial
from anabranch.workers.member.synthetic import Pace
from tests.support.core.bench import Bench, claim
from tests.support.harness import bench, shipped_spec


@pytest.fixture(autouse=True)
def every_byte_counts(monkeypatch):
    for module in (retention, initial):
        monkeypatch.setattr(module, "SPARE_BYTES", 0)


@pytest.mark.parametrize(
    ("adopted", "is_worker", "transfer_s", "read", "kept"),
    [
        (5, True, 0.1, False, False),
        (5, True, 0.1, True, True),
        (4, True, 0.1, False, True),
        (-1, False, 0.0, False, True),
        (4, False, 5.0, False, True),
        (4, False, 0.1, False, False),
    ],
)
def test_a_version_stays_while_it_may_be_downloaded(adopted, is_worker, transfer_s, read, kept):
    run, blobs, blob = Bench(), retention.Retention(), claim("_")
    run.worker("a")
    [member] = run.state.members.values()
    member.adopted, member.is_worker = [adopted, 0], is_worker
    member.report = member.report.model_copy(update={"transfer_s": transfer_s})
    blobs.add(blob, 0, 5, now=0.0)
    assert blobs.take_unneeded(run.state, 30.0, [blob.id] * read) == ([] if kept else [blob])


@pytest.mark.parametrize("limits", [{}, {"superseded_ttl_s": 60.0}])
async def test_only_an_explicit_ttl_keeps_every_version(run_url, run_name, limits):
    async with bench(run_url, shipped_spec(run_name, limits=limits)) as run:
        run.add("a", Pace(step_s=0.005))
        await run.reach(1)
        model = run.synchronizer.global_model
        claims = model.versions[0].claims
        await run.reach(max(run.versions()) + 3)
        assert [await model.blobs.has(claims[part]) for part in ("theta", "difference")] == [bool(limits)] * 2


async def test_the_initial_model_is_sent_again_if_its_only_copy_was_lost(run_url, run_name, monkeypatch):
    read = initial.from_worker

    async def read_twice(store, offer):
        """Act as a leader that dies after reading, and as its successor."""
        monkeypatch.setattr(initial, "from_worker", read)
        await read(store, offer)
        return await read(store, offer)

    monkeypatch.setattr(initial, "from_worker", read_twice)
    async with bench(run_url, shipped_spec(run_name)) as run:
        run.add("a", Pace(step_s=0.005))
        await run.reach(1)
        assert len(run.event_log("init asked")) == 2
