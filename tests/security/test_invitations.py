"""What an invitation lets somebody do, what it does not, and how it ends."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import asynccontextmanager

import pytest
import redis as redis_py

from anabranch.admin import invitations as module
from anabranch.admin.invitations import invitations, revoke
from anabranch.errors import CommandRefused, InvitationOver, UsageError
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import Invitation, RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.workers.member.registration import name_for
from tests.support.network.secured_runs import connected, invited, open_run, training
from tests.support.wait import wait_until

KEYS = Keys("run")

#: What somebody who is invited as `guest` might try.
FORBIDDEN = {
    "speak for others": ("XADD", KEYS.contributions("other"), "*", "m", "x"),
    "report for others": ("XADD", KEYS.progress("other"), "*", "m", "x"),
    "replace others' payloads": ("SET", KEYS.blob("other", "1", 0), "x"),
    "speak in others' names from another slot": ("SET", "anabranch:{run/0}:blob:other:1}:blob:guest:1", "x"),
    "replace the model": ("SET", KEYS.blob("_", "1", 0), "x"),
    "let the model expire": ("PEXPIRE", KEYS.blob("_", "1", 0), "1"),
    "delete the model": ("UNLINK", KEYS.blob("_", "1", 0)),
    "write the broadcast": ("XADD", KEYS.broadcast, "*", "n", "1"),
    "give orders": ("XADD", KEYS.control, "*", "m", "x"),
    "lead": ("SET", KEYS.lease, "me"),
    "change the run": ("HSET", KEYS.state, "head", "x"),
    "run scripts": ("EVAL", "return 1", "0"),
    "empty the server": ("FLUSHALL",),
    "list other runs": ("SCAN", "0"),
    "list keys": ("KEYS", "*"),
    "change settings": ("CONFIG", "SET", "maxmemory", "1"),
    "read settings": ("CONFIG", "GET", "*"),
    "invite others": ("ACL", "SETUSER", "friend", "on", "nopass", "+@all"),
    "close others' connections": ("CLIENT", "KILL", "TYPE", "normal"),
    "stop the server": ("SHUTDOWN", "NOSAVE"),
    "read others' inboxes": ("XREAD", "STREAMS", KEYS.contributions("other"), "0"),
    "read the event log": ("XREVRANGE", KEYS.event_log, "+", "-"),
    "read passwords": ("GET", KEYS.payloads),
    "listen to others' channels": ("SUBSCRIBE", "elsewhere"),
    "use other keys": ("SET", "mine", "x"),
}


async def is_refused(redis, command):
    try:
        await redis.execute_command(*command)
    except CommandRefused as error:
        return error.code == "NOPERM"
    return False


@pytest.mark.processes
async def test_who_is_invited_takes_part_beside_those_with_the_runs_password(tmp_path):
    async with open_run(tmp_path / "run") as running:
        guest = await invited(running.url, "guest")
        async with training(running.url, "old"), training(guest, "guest"):
            core = running.synchronizer.core

            def both_merged():
                applied = {member.name: sum(member.account.applied) for member in core.state.members.values()}
                return min(applied.get("old", 0), applied.get("guest", 0)) > 0

            await wait_until(both_merged, "work of both is merged")
        async with connected(running.url.beside(running.synchronizer.payloads)) as second:
            users = await second.execute_command("ACL", "LOG")
            assert not users, "nobody was refused anything by the server for payloads"


@pytest.mark.processes
async def test_who_is_invited_can_do_nothing_else(tmp_path):
    async with open_run(tmp_path / "run") as running:
        guest = await invited(running.url, "guest")
        for place in (guest, guest.beside(running.synchronizer.payloads)):
            async with connected(place) as redis:
                assert await redis.set(KEYS.blob("guest", "1", 0), b"x", px=1000)
                allowed = [what for what, command in FORBIDDEN.items() if not await is_refused(redis, command)]
                assert not allowed


@pytest.mark.processes
async def test_no_secret_stands_in_what_members_may_read(tmp_path):
    folder = tmp_path / "run"
    async with open_run(folder, page=True) as running:
        guest = await invited(running.url, "guest")
        async with training(guest, "guest"), connected(guest) as redis:

            async def shown():
                return await redis.hmget(KEYS.state, "picture", "core")

            async def all_there():
                return None not in await shown()

            await wait_until(all_there, "what is shown is stored")
            read = [await redis.get(KEYS.spec), await redis.get(KEYS.epoch), *await shown()]
            read += [fields[b"m"] for _, fields in await redis.xrevrange(KEYS.broadcast)]
        secrets = [(folder / name).read_bytes().strip() for name in ("password", "token")]
        assert len(read) > 4
        for secret in secrets:
            assert not any(secret in data for data in read)


@pytest.mark.processes
async def test_a_revoked_member_is_cut_off_at_once_and_told_why(tmp_path):
    async with open_run(tmp_path / "run") as running:
        guest, other = await invited(running.url, "guest"), await invited(running.url, "other")
        async with training(guest, "guest") as (_, task), training(other, "other") as (_, others):
            await revoke(running.url, "guest")
            async with connected(running.url) as redis:
                users = [client["user"] for client in await redis.client_list()]
                assert not [user for user in users if user.startswith("run~guest")], "its connections are closed"
            with pytest.raises(InvitationOver, match=r"^the invitation of guest to run run was revoked: ask "):
                await task
            assert not others.done()
        with pytest.raises(UsageError, match="'guest' is not invited to run run; invited: other"):
            await revoke(running.url, "guest")


@pytest.mark.processes
async def test_an_invitation_that_has_expired_is_ended_by_whoever_leads(tmp_path):
    async with open_run(tmp_path / "run") as running:
        guest = await invited(running.url, "guest", lasts_s=1.0)
        await invited(running.url, "other", lasts_s=1000.0)
        async with training(guest, "guest") as (_, task):
            with pytest.raises(InvitationOver, match=r"guest to run run has expired or was revoked \(valid until 20"):
                await task
        assert [one["name"] for one in await invitations(running.url)] == ["other"]
        async with connected(running.url.beside(running.synchronizer.payloads)) as second:

            async def gone():
                return guest.invitation.user.encode() not in await second.execute_command("ACL", "USERS")

            await wait_until(gone, "it is ended on the server for payloads, too")


@pytest.mark.processes
async def test_invitations_hold_after_everything_was_started_again(tmp_path):
    async with open_run(tmp_path / "run") as running:
        guest = await invited(running.url, "guest", lasts_s=1000.0)
        ends = await invitations(running.url)
    shutil.rmtree(tmp_path / "run/payloads")  # it has nothing that has to last
    async with open_run(tmp_path / "run") as running:
        assert await invitations(running.url) == ends
        async with training(guest, "guest"), connected(guest.beside(running.synchronizer.payloads)) as second:
            assert await second.ping()


@pytest.mark.processes
async def test_another_invitation_of_a_name_ends_the_first(tmp_path):
    async with open_run(tmp_path / "run") as running:
        first = await invited(running.url, "guest", lasts_s=1000.0)
        second = await invited(running.url, "guest")
        async with connected(second) as redis:
            assert await redis.ping()
        async with connected(first) as redis:
            with pytest.raises(InvitationOver):
                await redis.ping()


async def test_the_runs_password_is_still_needed_after_somebody_was_invited(server_factory):
    """A file of users that does not name `default` would let everybody in."""
    server = server_factory(password="secret")
    url = RunUrl.parse(f"{server.url}?run=run")
    await invited(url, "guest")
    server.stop()
    server.start()
    async with connected(RunUrl.parse(f"redis://127.0.0.1:{server.port}/0?run=run")) as redis:
        with pytest.raises(Exception, match="Authentication required"):
            await redis.ping()
    async with connected(url) as redis:
        assert await redis.ping()


def test_an_invitation_is_for_one_name_only():
    url = RunUrl.parse("redis://run~guest~99:pw@host/0?run=run")
    assert name_for(url, None) == name_for(url, "guest") == "guest"
    with pytest.raises(UsageError, match="this URL is the invitation of 'guest'"):
        name_for(url, "other")


STRANGERS = ["", "default", "run", "run~_reader", "run~a~b", "run~a~1~2", "run~a b", "~a", "run~a~²"]


@pytest.mark.parametrize("user", STRANGERS)
def test_who_was_not_invited_is_not_taken_for_a_member(user):
    assert Invitation.of_user(user) is None


@pytest.mark.parametrize("until", [None, 1798656626])
def test_a_users_name_says_the_whole_invitation(until):
    invitation = Invitation("run", "gpu-7", until)
    assert Invitation.of_user(invitation.user) == invitation


async def test_a_server_that_lets_nobody_manage_users_is_one_clear_sentence(server_factory):
    server = server_factory(password="secret")
    url = RunUrl.parse(f"{server.url}?run=run")
    async with connected(url) as redis:
        await redis.execute_command("ACL", "SETUSER", "tenant", "on", ">pw", "~*", "&*", "+@all", "-acl")
    with pytest.raises(Exception, match="this URL may not manage the server's users") as refused:
        await asyncio.wait_for(invited(url.with_user("tenant", "pw"), "guest"), 10)
    assert "\n" not in str(refused.value)


async def test_the_password_of_a_second_server_is_told_to_nobody_who_is_invited(tmp_path, server_factory):
    """Whoever has the run's password still finds it out; an invited member has a user of its own there."""
    second = server_factory(password="another-secret")
    async with open_run(tmp_path / "run", payloads=second.url) as running:
        guest = await invited(running.url, "guest")
        async with connected(guest) as redis:
            assert b"another-secret" not in await redis.get(KEYS.spec)
        async with training(running.url, "old"), training(guest, "guest"):
            with redis_py.Redis.from_url(second.url) as client:

                def who():
                    return {c["name"]: c["user"] for c in client.client_list() if "payloads" in c["name"]}

                expected = {
                    "anabranch-payloads": "default",
                    "anabranch-payloads-old": "default",
                    "anabranch-payloads-guest": "run~guest",
                }
                await wait_until(lambda: who() == expected, "each is there as who it is")


async def test_a_node_that_was_away_is_named(server_factory, nobody, monkeypatch):
    """It keeps the users that it had, and may have the run tomorrow."""
    url, away = RunUrl.parse(f"{server_factory().url}?run=run"), RunUrl.parse(nobody)

    @asynccontextmanager
    async def nodes(redis):
        other = connect(url, name="test", node=away.hosts[0])
        yield [redis, other]
        await other.aclose()

    monkeypatch.setattr(module, "whole_cluster", nodes)
    _, _, [silent] = await module.invite(url, "guest", None)
    assert f":{away.hosts[0][1]}/" in silent
    assert "do this again once it answers" in silent
