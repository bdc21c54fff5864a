"""Members of a live run are sent what changed, in a quarter of the bytes; who comes late begins with the whole."""

from __future__ import annotations

from collections import Counter
from typing import Any

from anabranch.merge.codecs import encoded_bytes
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from tests.support.harness import Bench, bench, make_spec
from tests.support.wait import wait_until

SIZE = 2**14  # of each fragment


def downloads(worker: SyntheticWorker) -> list[tuple[str, int]]:
    """Codec and bytes of every payload that this worker fetches from now on."""
    got: list[tuple[str, int]] = []
    blobs = worker.client.connection.blobs
    get = blobs.get

    async def noted(claim: Any, *more: Any, **options: Any) -> memoryview:
        data = await get(claim, *more, **options)
        got.append((claim.codec, data.nbytes))
        return data

    blobs.get = noted
    return got


async def test_only_what_changed_travels(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name, task={"options": {"tensors": 2, "size": SIZE}})) as run:
        first = run.add("first", Pace(step_s=0.005))
        there = downloads(first)
        await run.reach(10)
        late = run.add("late", Pace(step_s=0.005))
        fetched = downloads(late)
        await run.reach(max(run.versions()) + 10)
        await run.settle()
        await wait_until(lambda: _adopted(run, first) and _adopted(run, late), "both have the newest versions")
        for got in (there, fetched):
            kinds = Counter(codec for codec, _ in got)
            assert kinds["bf16"] <= 4, f"whole versions while it began, then differences: {kinds}"
            assert kinds["int4"] >= 10
            assert {size for codec, size in got if codec == "int4"} == {encoded_bytes("int4", SIZE)}
        assert encoded_bytes("int4", SIZE) < 0.27 * encoded_bytes("bf16", SIZE)


def _adopted(run: Bench, worker: SyntheticWorker) -> bool:
    life = worker.client.current
    return life is not None and [life.ledger.version(p) for p in range(2)] == run.versions()
