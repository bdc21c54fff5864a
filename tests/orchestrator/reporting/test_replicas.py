"""A replica that is copied anew again and again is said; one that was attached just now is not."""

from __future__ import annotations

from typing import Any

from anabranch.admin.operate import status
from anabranch.orchestrator.reporting.replicas import RESYNC_WINDOW_S, Replicas
from anabranch.orchestrator.web.answers import address, current_status, health
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from tests.conftest import ServerFactory
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until


def info(copies: int, attached: int = 1) -> dict[str, Any]:
    return {"sync_full": copies, "connected_slaves": attached}


def test_new_replicas_and_one_restart_are_no_trouble() -> None:
    replicas = Replicas()
    replicas.look(info(70, 0), 0.0)  # of before
    replicas.look(info(73, 3), 1.0)
    replicas.look(info(74, 3), 2.0)
    assert replicas.trouble is None


def test_copies_without_end_are_said_until_they_are_long_ago() -> None:
    replicas = Replicas()
    for copies in range(4):
        replicas.look(info(copies, copies % 2), 10.0 * copies)
    assert replicas.trouble is not None
    assert "needed 3 full resyncs in 15 minutes" in replicas.trouble.says
    replicas.look(info(3), 11.0 + RESYNC_WINDOW_S)
    assert replicas.trouble is None


def test_a_server_that_was_started_again_counts_from_nothing() -> None:
    replicas = Replicas()
    for copies in (50, 0, 1):
        replicas.look(info(copies), 1.0)
    assert replicas.trouble is None


async def test_page_status_and_health_say_it(server_factory: ServerFactory, run_name: str) -> None:
    first, second = server_factory(), server_factory(appendfsync="off")
    replica = connect(RunUrl.parse(f"{second.url}?run=replica"), name="test")

    async def in_sync() -> bool:
        said: Any = await replica.info("replication")
        return bool(said.get("master_link_status") == "up")

    async with bench(f"{first.url}?run={run_name}", make_spec(run_name)) as run:
        await run.redis.config_set("repl-diskless-sync-delay", 0)
        await wait_until(lambda: run.synchronizer.replicas._counted is not None, "it looked at the server")
        for _ in range(3):  # once it was no replica it cannot go on where it was
            await replica.replicaof("127.0.0.1", first.port)
            await wait_until(in_sync, "it is in sync")
            await replica.replicaof("NO", "ONE")
        await wait_until(lambda: run.synchronizer.replicas.trouble is not None, "it is noticed")
        said = run.synchronizer.replicas.trouble
        assert said is not None
        here = said.at(address(run.synchronizer))
        assert here.plain() in current_status(run.synchronizer)["findings"]
        assert here.sentence in health(run.synchronizer)["findings"]

        async def stored() -> bool:
            return said.plain() in (await status(run.url))["findings"]

        await wait_until(stored, "`anabranch status` says it")
    await replica.aclose()
