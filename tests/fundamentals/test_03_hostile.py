"""What must not enter the model: rejected with its reason, Θ unchanged, the others go on."""

from __future__ import annotations

import logging

import numpy as np
import pytest

from anabranch.queue.protocol import messages
from anabranch.workers.member.synthetic import Pace
from tests.support.attacker import Attacker
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until

DEEP_MAP = b"\x81\xa1a" * 5000 + b"\x80"


async def _attack(attacker: Attacker, kind: str) -> str:
    """Do one bad thing; returns words its reason must contain."""
    size = attacker.run.state.fragments[0].size
    if kind == "nan":
        await attacker.contribute(np.full(size, np.nan))
        return "non-finite"
    if kind == "shape":
        await attacker.contribute(np.zeros(size + 1))
        return "wrong shape"
    if kind == "base":
        await attacker.contribute(np.zeros(size), base=10**6)
        return "unknown base"
    await attacker.run.send(attacker.name, DEEP_MAP)
    return "not valid msgpack"


@pytest.mark.parametrize("kind", ["nan", "shape", "base", "deep map"])
async def test_bad_member_changes_nothing(
    run_url: str, run_name: str, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="anabranch")
    spec = make_spec(run_name)
    async with bench(run_url, spec) as run:
        run.add("honest", Pace(step_s=0.005, steps=0))
        await run.reach(0)
        before = [run.theta(p).copy() for p in range(2)]
        attacker = Attacker(run)
        await attacker.join()
        words = await _attack(attacker, kind)

        def reasons() -> list[str]:
            return [e["reason"] for e in run.synchronizer.event_log.recent if e["kind"] in {"rejected", "refused"}]

        await wait_until(lambda: any(words in reason for reason in reasons()), f"{words!r} is in the event log")
        assert any(words in record.getMessage() for record in caplog.records), "and in the log"
        for p in range(2):
            np.testing.assert_array_equal(run.theta(p), before[p])
        assert await run.redis.xlen(run.keys.contributions(attacker.name)) == 0, "the entry is consumed"
        run.add("second", Pace(step_s=0.003))
        await run.reach(2)
        assert all(np.isfinite(run.theta(p)).all() for p in range(2))


async def test_oversized_envelope_is_refused_before_decoding(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("honest")
        await run.reach(0)
        attacker = Attacker(run)
        await attacker.join()
        await run.send("mallory", b"\xdd" + b"\xff" * (messages.ENVELOPE_LIMIT + 1))
        await wait_until(
            lambda: any("the limit is 65536" in e["reason"] for e in run.event_log("refused")), "the size is named"
        )
        await run.reach(run.versions()[0] + 2)


async def test_nobody_speaks_for_another(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        honest = run.add("honest")
        await run.reach(0)
        attacker = Attacker(run)
        await attacker.join()
        await run.post("mallory", messages.Farewell(incarnation=honest.client.incarnation))
        await attacker.contribute(np.zeros(run.state.fragments[0].size))
        await wait_until(lambda: not run.state.verifying, "both are read")
        await run.reach(run.versions()[0] + 2)
        assert run.state.members[honest.client.incarnation].live
