"""Users of a server: whose invitation is over, and what outlives a restart."""

from __future__ import annotations

import hashlib

import pytest

from anabranch.errors import CommandRefused
from anabranch.queue.client.access import USERS_FILE, end_expired, invited, keep_users, write_users
from anabranch.queue.client.url import Invitation

USERS = ["default", "mine~bo~100", "mine~ada", "mine~_reader", "other~eve~5", "mine~cy~101"]


class Server:
    """Notes what is done to its users."""

    def __init__(self, *refused):
        self.done, self._refused = [], refused

    async def time(self):
        return 100, 999_999

    async def execute_command(self, *words):
        self.done.append(" ".join(words))
        if self.done[-1] in self._refused:
            raise CommandRefused("the server refuses it")
        return [user.encode() for user in USERS] if words == ("ACL", "USERS") else b"OK"


async def test_only_those_of_a_run_are_invited_to_it_and_end_in_time():
    ada, bo, cy = Invitation("mine", "ada"), Invitation("mine", "bo", 100), Invitation("mine", "cy", 101)
    assert await invited(Server(), "mine") == [ada, bo, cy]
    server = Server()
    assert await end_expired(server, "mine") == [bo]
    assert server.done == ["ACL USERS", "ACL DELUSER mine~bo~100", "ACL SAVE"]
    server = Server()
    assert await end_expired(server, "nobody") == []
    assert server.done == ["ACL USERS"]


@pytest.mark.parametrize(
    ("refused", "kept", "done"),
    [
        ((), True, ["ACL SAVE"]),
        (("ACL SAVE",), True, ["ACL SAVE", "CONFIG REWRITE"]),
        (("ACL SAVE", "CONFIG REWRITE"), False, ["ACL SAVE", "CONFIG REWRITE"]),
    ],
)
async def test_users_are_kept_where_the_server_has_a_file_for_them(refused, kept, done):
    server = Server(*refused)
    assert await keep_users(server) is kept
    assert server.done == done


def test_an_embedded_server_keeps_its_users_and_knows_the_runs_password(tmp_path):
    (tmp_path / USERS_FILE).write_text("user default on nopass ~* &* +@all\nuser mine~ada on #ab -@all\n")
    assert write_users(tmp_path, "secret") == tmp_path / USERS_FILE
    digest = hashlib.sha256(b"secret").hexdigest()
    lines = [f"user default on #{digest} ~* &* +@all", "user mine~ada on #ab -@all"]
    assert (tmp_path / USERS_FILE).read_text().splitlines() == lines
    assert (tmp_path / USERS_FILE).stat().st_mode & 0o777 == 0o600
    assert [file.name for file in tmp_path.iterdir()] == [USERS_FILE]
