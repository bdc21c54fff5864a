"""Stored messages stay readable, and a process of another release stops. See also released/test_upgrades.py."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path

import msgpack
import pytest

from anabranch._version import VERSION
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member.client import Client
from anabranch.workers.member.registration import Identity
from anabranch.workers.member.synthetic import Pace
from tests.support.harness import Bench, bench, make_spec, process
from tests.support.wait import wait_until

#: What releases of each schema wrote, in hexadecimal, by type: they have to be read for ever after.
WRITTEN: dict[int, dict[str, list[str]]] = {
    schema: json.loads((Path(__file__).parent / f"schema_{schema}.json").read_text()) for schema in (1, 2)
}
QUICK = Pace(step_s=0.005)
UNKNOWN = messages.SCHEMA + 1
ADVICE = f"the run has anabranch 9.8.7, but this is anabranch {VERSION}: install release 9.8.7 here"


@pytest.mark.parametrize(
    ("schema", "kind"), [(schema, kind) for schema in WRITTEN for kind in sorted(WRITTEN[schema])]
)
def test_what_an_earlier_release_has_left_on_a_server_is_read(schema, kind):
    assert WRITTEN[schema][kind], "a type that it had"
    for envelope in map(bytes.fromhex, WRITTEN[schema][kind]):
        fields = msgpack.unpackb(envelope)
        message = messages.decode(envelope, fields["r"])
        assert message.type == kind
        assert message.model_dump(exclude_unset=True) == msgpack.unpackb(fields["b"])


def test_a_refusal_of_a_worker_keeps_the_form_that_every_release_reads():
    [specimen, *_] = (msgpack.unpackb(bytes.fromhex(text)) for text in WRITTEN[1]["refused"])
    refusal = messages.Refused.model_validate(msgpack.unpackb(specimen["b"]))
    assert msgpack.unpackb(messages.encode(refusal, specimen["r"])) == specimen


def lives(run: Bench) -> dict[str, int]:
    return {m.name: m.incarnation for m in run.state.members.values() if m.live}


# --- releases that do not fit -----------------------------------------------------------------------------


async def exit_of(child: subprocess.Popen[bytes]) -> tuple[int, str]:
    assert child.stdout is not None
    output = await asyncio.to_thread(child.stdout.read)
    return await asyncio.to_thread(child.wait), output.decode()


@asynccontextmanager
async def stored_by_another_release(run_url, schema=messages.SCHEMA):
    """Yield a connection to a run that release 9.8.7 has stored, and the run's keys."""
    url = RunUrl.parse(run_url)
    async with aclosing(connect(url, name="test")) as redis:
        await redis.set(Keys(url.run).spec, RunRecord(make_spec(url.run), None, schema, "9.8.7").pack())
        yield redis, Keys(url.run)


async def keep_lease(redis, keys):
    while True:
        await redis.set(keys.lease, "somebody", px=60_000)
        await asyncio.sleep(0.2)


@pytest.mark.parametrize("schema", [messages.SCHEMA - 1, messages.SCHEMA, UNKNOWN])
async def test_every_process_of_another_release_stops_and_names_the_runs(run_url, schema):
    commands = [
        ("worker", run_url),
        ("synchronizer", run_url, "--no-page"),
        ("launch", run_url, "--", sys.executable, "-c", "print('started')"),
        ("pause", run_url),
    ]
    async with stored_by_another_release(run_url, schema) as (redis, keys), asyncio.TaskGroup() as tasks:
        leader = tasks.create_task(keep_lease(redis, keys))
        for words in commands:
            with process(*words) as child:
                code, output = await exit_of(child)
            assert (code, ADVICE in output, "started" in output) == (2, True, False), output
        leader.cancel()


async def test_a_worker_waits_for_the_upgraded_synchronizer_despite_a_killed_ones_lease(run_url):
    async with stored_by_another_release(run_url) as (redis, keys), AsyncExitStack() as stack:
        await redis.set(keys.lease, "killed", px=500)
        client = Client(RunUrl.parse(run_url), Identity("w"))
        opening = asyncio.create_task(client.open(stack))
        await wait_until(lambda: opening.done() or "9.8.7" in client.waiting.what, "the worker waits")
        async with bench(run_url, None):
            assert (await opening).release == VERSION


async def test_a_message_of_an_unknown_schema_is_refused_with_what_to_install(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(1)
        body = messages.Farewell(incarnation=lives(run)["w"]).model_dump()
        envelope = {"s": UNKNOWN, "t": "farewell", "r": run_name, "b": msgpack.packb(body), "g": b""}
        await run.send("w", msgpack.packb(envelope))
        [refusal] = await run.logged_events("refused")
        assert refusal["name"] == "w"
        assert f"schema {UNKNOWN}, but anabranch {VERSION} has schema {messages.SCHEMA}" in refusal["reason"]
        await run.reach(max(run.versions()) + 1)
        assert "w" in lives(run), "what could not be read did nothing"
