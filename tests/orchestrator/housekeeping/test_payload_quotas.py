"""Who has how much on a crowded server, what becomes of it, and when it is forgiven."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from anabranch.orchestrator.core.events import Troubled
from anabranch.orchestrator.housekeeping import expiry, payload_quotas
from anabranch.orchestrator.housekeeping.payload_quotas import MIN_BYTES, VIOLATIONS_UNTIL_REVOKED, PayloadQuotas
from anabranch.queue.client.access import UsersNotManaged
from anabranch.queue.client.runs import MemberUsage
from anabranch.queue.client.url import Invitation
from anabranch.queue.protocol.keys import Keys

CROWDED = {"maxmemory": 1000, "used_memory": 900, "mem_not_counted_for_evict": 400}
PARAMETERS = 10**6
SHARE = MIN_BYTES + 32 * PARAMETERS


@pytest.fixture
def stage(monkeypatch):
    """A server: what INFO says of it, who has what there, who is invited, and what was done to them."""
    stage = SimpleNamespace(info=CROWDED, held={}, invited=[], deleted=[], ended=[], events=asyncio.Queue())

    def answer(name):
        async def work(redis, *about):
            return getattr(stage, name)

        return work

    def note(name):
        async def work(redis, what):
            getattr(stage, name).extend(what)

        return work

    for name, stand_in in {
        "held_by_members": answer("held"),
        "invited": answer("invited"),
        "unlink": note("deleted"),
        "end": note("ended"),
    }.items():
        monkeypatch.setattr(payload_quotas, name, stand_in)
    stage.redis = SimpleNamespace(info=answer("info"))
    context = SimpleNamespace(redis=stage.redis, keys=Keys("run"), open_second=lambda name: None)
    stage.shares = PayloadQuotas(context, stage.events, lambda: stage.parameters)
    stage.parameters = PARAMETERS
    return stage


@pytest.mark.parametrize(
    ("info", "parameters"),
    [
        ({**CROWDED, "used_memory": 899}, PARAMETERS),
        ({"total_system_memory": 2000, "used_memory": 999}, PARAMETERS),
        ({}, PARAMETERS),
        (CROWDED, 0),
    ],
    ids=["half of it is free", "half of its machine is free", "it does not say", "there is no model yet"],
)
async def test_where_there_is_room_nobody_is_counted(stage, info, parameters):
    stage.held, stage.info, stage.parameters = {"greedy": MemberUsage(10 * SHARE, [b"a"])}, info, parameters
    await stage.shares._look(stage.redis)
    assert (stage.deleted, stage.events.qsize()) == ([], 0)


@pytest.mark.parametrize(
    "info", [CROWDED, {"total_system_memory": 1000, "used_memory": 500}], ids=["full", "no limit"]
)
async def test_who_has_more_than_a_share_loses_it_and_in_the_end_the_invitation(stage, info):
    stage.info = info
    stage.held = {"greedy": MemberUsage(2 * SHARE, [b"a", b"b"]), "honest": MemberUsage(SHARE, [b"c"])}
    stage.invited = [Invitation("run", name) for name in ("greedy", "honest")]
    for _ in range(VIOLATIONS_UNTIL_REVOKED):
        assert not stage.ended
        await stage.shares._look(stage.redis)
    assert stage.deleted == VIOLATIONS_UNTIL_REVOKED * [b"a", b"b"]
    assert stage.ended == stage.invited[:1]
    said = "greedy had 198 MB on the server, and a member's quota is 99 MB: its data was deleted"
    told = [stage.events.get_nowait() for _ in range(VIOLATIONS_UNTIL_REVOKED)]
    assert told == [
        *(VIOLATIONS_UNTIL_REVOKED - 1) * [Troubled(said)],
        Troubled(f"{said}, and its invitation was revoked"),
    ]
    stage.invited = []
    await stage.shares._look(stage.redis)
    assert stage.events.get_nowait() == Troubled(said), "who has the run's password can only be deleted after"


class Over(Exception):
    """The clock has come to its end."""


async def test_what_was_too_much_now_and_then_is_forgiven(stage, monkeypatch):
    """Twice in each minute it is; the third time in one ends the invitation."""
    second, ended = 0, []

    async def sleep(seconds):
        nonlocal second
        ended.extend([second] * len(stage.ended))
        stage.ended.clear()
        second += seconds
        stage.held = {"greedy": MemberUsage(2 * SHARE, [b"a"])} if second in (60, 61, 120, 121, 122) else {}
        if second > 130:
            raise Over

    stage.held, stage.invited = {"greedy": MemberUsage(2 * SHARE, [b"a"])}, [Invitation("run", "greedy")]
    monkeypatch.setattr(payload_quotas, "asyncio", SimpleNamespace(**{**vars(asyncio), "sleep": sleep}))
    with pytest.raises(Over):
        await stage.shares.watch()
    assert ended == [122]


async def test_where_nobody_may_manage_users_invitations_end_by_hand(caplog):
    """That is said once, and the run goes on."""
    caplog.set_level("INFO", "anabranch")

    async def persist(action, what):
        raise UsersNotManaged("this URL may not manage the server's users")

    context = SimpleNamespace(redis=None, keys=Keys("run"), open_second=lambda name: None, persist=persist)
    await expiry.end_expired_invitations(context)
    said = "invitations cannot expire automatically, so use `anabranch revoke`: "
    said += "this URL may not manage the server's users"
    assert caplog.messages == [said]
