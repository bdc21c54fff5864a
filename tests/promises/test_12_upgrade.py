"""Messages of every schema stay readable, and unknown schemas are refused. See also released/test_upgrades.py."""

from __future__ import annotations

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Any

import msgpack
import pytest

from anabranch._version import VERSION
from anabranch.errors import MalformedMessage
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord
from anabranch.spec import RunSpec
from anabranch.workers.member.synthetic import Pace
from tests.support import harness
from tests.support.harness import Bench, bench, process

#: What releases of each schema wrote, in hexadecimal, by type: they have to be read for ever after.
WRITTEN: dict[int, dict[str, list[str]]] = {
    schema: json.loads((Path(__file__).parent / f"schema_{schema}.json").read_text()) for schema in (1, 2)
}
SPECIMENS = WRITTEN[1]
QUICK = Pace(step_s=0.005)
PREVIOUS, CURRENT = 1, 2
KNOWN, UNKNOWN = f"1 to {messages.SCHEMA}", messages.SCHEMA + 1


def schema_of(envelope: bytes) -> int:
    return msgpack.unpackb(envelope)["s"]


def make_spec(run: str, **sections: Any) -> RunSpec:
    """A run with the merge rule that earlier releases began it with."""
    return harness.make_spec(run, merge={"matrix": "orthogonal"}, **sections)


def test_there_is_a_specimen_of_every_message_that_schema_1_has() -> None:
    assert set(SPECIMENS) == {kind for kind, message in messages.TYPES.items() if message.introduced == 1}


def test_there_is_a_specimen_of_every_message_that_schema_2_changed() -> None:
    assert set(WRITTEN[2]) >= {kind for kind, message in messages.TYPES.items() if 2 in message.since.values()}


@pytest.mark.parametrize(
    ("schema", "kind"), [(schema, kind) for schema in WRITTEN for kind in sorted(WRITTEN[schema])]
)
def test_what_was_written_in_every_schema_is_read(schema: int, kind: str) -> None:
    assert WRITTEN[schema][kind], "a type that it had"
    for envelope in map(bytes.fromhex, WRITTEN[schema][kind]):
        run = msgpack.unpackb(envelope)["r"]
        message = messages.decode(envelope, run)
        assert message.type == kind
        assert messages.encode(message, run) == envelope


@pytest.mark.parametrize("kind", sorted(SPECIMENS))
def test_what_schema_1_can_say_is_written_as_it_was(kind: str) -> None:
    for envelope in map(bytes.fromhex, SPECIMENS[kind]):
        run = msgpack.unpackb(envelope)["r"]
        assert messages.encode(messages.decode(envelope, run), run) == envelope


def test_a_newer_schema_is_used_only_for_what_needs_it() -> None:
    plain = messages.Resend(incarnation=1, fragment=2, base=3)
    assert schema_of(messages.encode(plain, "r")) == PREVIOUS
    of_parcel = plain.model_copy(update={"parcel": 4})
    data = messages.encode(of_parcel, "r")
    assert schema_of(data) == CURRENT
    assert messages.decode(data, "r") == of_parcel


def test_a_field_that_an_older_schema_does_not_have_is_left_out_and_refused_there() -> None:
    beat = messages.Progress(
        incarnation=1, steps=1, step_s=0.1, adopted=[], held=[], processed=1, discarded=[], pending=[],
        read=0, transfer_s=2.5,
    )  # fmt: skip
    newer, older = messages.encode(beat, "r", CURRENT), messages.encode(beat, "r", PREVIOUS)
    assert (schema_of(newer), schema_of(older)) == (CURRENT, PREVIOUS)
    assert messages.decode(newer, "r") == beat
    assert messages.decode(older, "r") == beat.model_copy(update={"transfer_s": 0.0})
    forged = msgpack.packb({**msgpack.unpackb(newer), "s": PREVIOUS})
    with pytest.raises(MalformedMessage, match="transfer_s: not in schema 1"):
        messages.decode(forged, "r")


@pytest.mark.parametrize("schema", [1, 2])
def test_new_settings_survive_in_a_run_of_an_older_schema_where_old_workers_do_not_look(schema: int) -> None:
    spec = make_spec("r").changed("limits.quarantine", "all").changed("merge.weighting", "equal")
    stored = messages.unpack(RunRecord(spec, None, schema).pack())
    assert stored["schema"] == schema
    assert not {"quarantine", "weighting"} & {*stored["spec"]["limits"], *stored["spec"]["merge"]}
    stored["newer"]["limits.of_a_later_release"] = 1
    assert RunRecord.unpack(messages.pack(stored)).spec.mutable() == spec.mutable()


@pytest.mark.parametrize("merge", [{}, {"matrix": "lift"}, {"matrix": "radial", "embedding": "lift"}])
def test_a_new_merge_rule_moves_a_run_to_schema_3(merge: dict[str, str]) -> None:
    assert messages.unpack(RunRecord(harness.make_spec("r", merge=merge), None, 2).pack())["schema"] == 3


def lives(run: Bench) -> dict[str, int]:
    return {m.name: m.incarnation for m in run.state.members.values() if m.live}


# --- releases that do not fit -----------------------------------------------------------------------------


async def exit_of(child: subprocess.Popen[bytes]) -> tuple[int, str]:
    assert child.stdout is not None
    output = await asyncio.to_thread(child.stdout.read)
    return await asyncio.to_thread(child.wait), output.decode()


async def test_whoever_does_not_know_the_runs_schema_is_told_what_to_install(
    run_url: str, run_name: str, tmp_path: Path
) -> None:
    url, spec = RunUrl.parse(run_url), make_spec(run_name)
    (tmp_path / "run.toml").write_text(spec.to_toml())
    redis = connect(url, name="test")
    try:
        await redis.set(Keys(url.run).spec, RunRecord(spec, None, schema=UNKNOWN, release="9.8.7").pack())
        await redis.set(Keys(url.run).lease, "somebody", px=60_000)
    finally:
        await redis.aclose()
    told = (
        f"the run uses schema {UNKNOWN} (anabranch 9.8.7), but this is anabranch {VERSION}, which supports {KNOWN}: "
    )
    with (
        process("worker", run_url) as worker,
        process("orchestrator", run_url, "--spec", str(tmp_path / "run.toml"), "--no-page") as standby_,
    ):
        for child in (worker, standby_):
            code, output = await exit_of(child)
            assert code == 2
            assert told + "install release 9.8.7" in output


async def test_a_message_of_an_unknown_schema_is_refused_with_what_to_install(run_url: str, run_name: str) -> None:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(1)
        body = messages.Farewell(incarnation=lives(run)["w"]).model_dump()
        envelope = {"s": UNKNOWN, "t": "farewell", "r": run_name, "b": msgpack.packb(body), "g": b""}
        await run.send("w", msgpack.packb(envelope))
        [refusal] = await run.taped("refused")
        assert refusal["name"] == "w"
        assert (
            f"schema {UNKNOWN}; this release ({VERSION}) reads {KNOWN}: install the same release" in refusal["reason"]
        )
        await run.reach(max(run.versions()) + 1)
        assert "w" in lives(run), "what could not be read did nothing"
