"""ACL users for invited members and for the synchronizer, reader and operator roles.

A message's stream identifies its sender, so the ACL prevents impersonation. The user name encodes the run, the member
and the expiry time (`Invitation`), so no other state is needed.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch._util.files import write_atomically
from anabranch.errors import CommandRefused, ServerError
from anabranch.queue.client.durability import NotStored
from anabranch.queue.client.url import Invitation
from anabranch.queue.protocol.keys import SYNCHRONIZER, Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.server")

USERS_FILE = "users.acl"
# Replies to a failed write. A configuration file that is read-only on purpose counts as no file.
_NOT_WRITTEN = ("error trying to save the ACLs", "No space left", "quota exceeded", "Input/output error")
# Handshake commands, by category because servers differ. Client tracking would reveal key names.
_GREETING = ["+@connection", "-@dangerous", "-client|tracking", "+cluster|nodes"]


def member_rules(keys: Keys, name: str) -> list[str]:
    """Allow reading the run's shared state, writing the member's own blobs and streams, and requesting admission."""
    readable = (keys.spec, keys.lease, keys.epoch, keys.state, keys.broadcast, *(f"{blob}*" for blob in keys.blobs))
    own = (*(f"{begins}{name}:*" for begins in keys.blobs), keys.visit(f"{name}:*"))
    return [
        *(f"%R~{key}" for key in (*readable, keys.host, keys.answer(f"{name}:*"))),
        *[f"&{keys.knock}", f"&{keys.visits}", f"&{keys.announcements}"],
        *["-@all", *_GREETING, "+get", "+getrange", "+exists", "+hmget", "+xread", "+xrevrange", "+publish", "+time"],
        f"({' '.join(f'%W~{pattern}' for pattern in own)} +set +pexpire +unlink)",
        f"(%W~{keys.contributions(name)} %W~{keys.progress(name)} +xadd +expire)",
    ]


def role_rules(keys: Keys) -> dict[str, list[str]]:
    """Return the ACL rules of each role."""
    shown = (keys.spec, keys.lease, keys.epoch, keys.state, keys.ledger, keys.history, keys.broadcast, keys.event_log)
    reader = [*(f"%R~{key}" for key in (*shown, keys.control, *(f"{begins}*" for begins in keys.blobs)))]
    reader += ["-@all", "+@read", *_GREETING, "+info", "+time"]
    return {
        # The synchronizer needs the ACL commands to delete expired invitations.
        "synchronizer": [
            f"~{keys.everywhere}*",
            f"&{keys.prefix}*",
            *["+@all", "-@dangerous", "+info", "+config|get", "+acl|users", "+acl|deluser", "+acl|save"],
        ],
        "reader": reader,
        "operator": [*reader, f"(%W~{keys.control} +xadd)"],
    }


def role_user(run: str, role: str) -> str:
    """Return a user name that cannot collide with a member's."""
    return f"{run}~{SYNCHRONIZER}{role}"


async def set_user(redis: Redis, user: str, password: str, rules: list[str]) -> None:
    """Create or replace a user, closing its existing connections."""
    await _acl(redis, "DELUSER", user)
    await _acl(redis, "SETUSER", user, "reset", "on", f">{password}", *rules)


async def renew_rules(redis: Redis, invitation: Invitation, also: Sequence[str] = ()) -> None:
    """Give an invitation this release's rules for its run and `also` for these. Its connections stay open."""
    rules = [rule for run in (invitation.run, *also) for rule in member_rules(Keys(run), invitation.name)]
    await _acl(redis, "SETUSER", invitation.user, "resetkeys", "resetchannels", "clearselectors", *rules)


async def invited(redis: Redis, run: str) -> list[Invitation]:
    """List the run's invitations by name."""
    users: Any = await _acl(redis, "USERS")
    found = [Invitation.of_user(user.decode(errors="replace")) for user in users]
    return sorted((i for i in found if i is not None and i.run == run), key=lambda invitation: invitation.name)


async def delete(redis: Redis, invitations: list[Invitation]) -> None:
    """Delete the invitations' users, which closes their connections. `keep_users` makes that last."""
    if invitations:
        await _acl(redis, "DELUSER", *(invitation.user for invitation in invitations))


async def end(redis: Redis, invitations: list[Invitation]) -> None:
    """Delete invitations for the synchronizer, which must continue even if the deletion cannot be stored."""
    if invitations:
        await delete(redis, invitations)
        try:
            await keep_users(redis)
        except NotStored as error:
            log.warning(
                "%s, so a restart would restore %s", error, ", ".join(invitation.user for invitation in invitations)
            )


async def clock(redis: Redis) -> int:
    """Return the server's time, the common reference for invitation expiry."""
    seconds, _ = await redis.time()
    return int(seconds)


async def end_expired(redis: Redis, run: str) -> list[Invitation]:
    """Delete and return the expired invitations."""
    there = [invitation for invitation in await invited(redis, run) if invitation.until is not None]
    now = await clock(redis) if there else 0
    over = [invitation for invitation in there if invitation.until is not None and invitation.until <= now]
    await end(redis, over)
    return over


async def keep_users(redis: Redis) -> bool:
    """Persist the users across restarts. Returns False without a file for them or the permission, and raises
    `NotStored` if the file cannot be written."""
    for command in (("ACL", "SAVE"), ("CONFIG", "REWRITE")):  # an aclfile, or users in the configuration file
        try:
            await redis.execute_command(*command)  # type: ignore[no-untyped-call]
        except CommandRefused as error:
            if any(words in str(error) for words in _NOT_WRITTEN):
                raise NotStored("the server cannot write its users to disk") from None
        else:
            return True
    return False


class UsersNotManaged(ServerError):
    """The URL's Redis user may not run `ACL` commands. `problem` is the message without its remedy."""

    def __init__(self, problem: str) -> None:
        super().__init__(
            f"{problem}: use one that may, or add them in your provider's console as `anabranch acl` prints them; "
            "otherwise all members must share one URL"
        )
        self.problem = problem


async def _acl(redis: Redis, *words: str) -> Any:
    try:
        return await redis.execute_command("ACL", *words)  # type: ignore[no-untyped-call]
    except CommandRefused as error:
        reason = str(error).partition(": ")[2].partition(";")[0]
        raise UsersNotManaged(f"this URL may not manage the server's users (ACL {words[0]}: {reason})") from None


def new_password() -> str:
    return secrets.token_urlsafe(24)


def write_users(directory: Path, password: str) -> Path:
    """Update the embedded server's ACL file, keeping its users. It must define `default`, or anyone could log in."""
    file = directory / USERS_FILE
    if file.exists():
        lines = file.read_text("utf-8").splitlines()
    else:
        lines = []
    default = f"user default on #{hashlib.sha256(password.encode()).hexdigest()} ~* &* +@all"
    others = [line for line in lines if not line.startswith("user default ")]
    write_atomically(file, "\n".join([default, *others]) + "\n", is_private=True)
    return file
