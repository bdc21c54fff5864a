"""Who may do what on the server: members by invitation, and one user for each thing that people do to a run.

Who a message is from is where it lies, so the server's own access control (ACL) says who may speak for whom. A user's
name says the run, the member and the end of the invitation (`Invitation`): nothing is kept beside it.
"""

from __future__ import annotations

import hashlib
import secrets
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch.errors import CommandRefused, ServerError
from anabranch.queue.client.url import Invitation
from anabranch.queue.protocol.keys import SYNCHRONIZER, Keys

if TYPE_CHECKING:
    from redis.asyncio import Redis

USERS_FILE = "users.acl"
# What a client says to begin with. By category: not every server has each of them. Tracking tells names of keys.
_GREETING = ["+@connection", "-@dangerous", "-client|tracking", "+cluster|nodes"]


def member_rules(keys: Keys, name: str) -> list[str]:
    """Read what the run tells its members, upload under one name, speak in one's own streams, and knock."""
    told = (keys.spec, keys.lease, keys.epoch, keys.state, keys.broadcast, *(f"{begins}*" for begins in keys.blobs))
    return [
        *(f"%R~{key}" for key in told),
        f"&{keys.knock}",
        *["-@all", *_GREETING, "+get", "+getrange", "+exists", "+hmget", "+xread", "+xrevrange", "+publish", "+time"],
        f"({' '.join(f'%W~{begins}{name}:*' for begins in keys.blobs)} +set +pexpire +unlink)",
        f"(%W~{keys.contributions(name)} %W~{keys.progress(name)} +xadd +expire)",
    ]


def role_rules(keys: Keys) -> dict[str, list[str]]:
    """What a synchronizer needs, whoever only looks (page, `status`), and whoever also gives orders."""
    shown = (keys.spec, keys.lease, keys.epoch, keys.state, keys.ledger, keys.history, keys.broadcast, keys.tape)
    reader = [*(f"%R~{key}" for key in (*shown, keys.control, *(f"{begins}*" for begins in keys.blobs)))]
    reader += ["-@all", "+@read", *_GREETING, "+info", "+time"]
    return {
        # It ends invitations that have expired, and nobody else can do that for it.
        "synchronizer": [
            f"~{keys.everywhere}*",
            f"&{keys.prefix}*",
            *["+@all", "-@dangerous", "+info", "+config|get", "+acl|users", "+acl|deluser", "+acl|save"],
        ],
        "reader": reader,
        "operator": [*reader, f"(%W~{keys.control} +xadd)"],
    }


def role_user(run: str, role: str) -> str:
    """No member's name begins so."""
    return f"{run}~{SYNCHRONIZER}{role}"


async def set_user(redis: Redis, user: str, password: str, rules: list[str]) -> None:
    """Make a user, or another one of that name: the former one's connections are closed."""
    await _acl(redis, "DELUSER", user)
    await _acl(redis, "SETUSER", user, "reset", "on", f">{password}", *rules)


async def invited(redis: Redis, run: str) -> list[Invitation]:
    """Everybody who may take part by an invitation."""
    users: Any = await _acl(redis, "USERS")
    found = [Invitation.of_user(user.decode(errors="replace")) for user in users]
    return sorted((i for i in found if i is not None and i.run == run), key=lambda invitation: invitation.name)


async def end(redis: Redis, invitations: list[Invitation]) -> None:
    """Their connections are closed, and their passwords open nothing any more."""
    if invitations:
        await _acl(redis, "DELUSER", *(invitation.user for invitation in invitations))
        await keep_users(redis)


async def clock(redis: Redis) -> int:
    """The server's, by which invitations end whoever made them and whoever leads."""
    seconds, _ = await redis.time()
    return int(seconds)


async def end_expired(redis: Redis, run: str) -> list[Invitation]:
    """End what is over by now; what that was."""
    there = [invitation for invitation in await invited(redis, run) if invitation.until is not None]
    now = await clock(redis) if there else 0
    over = [invitation for invitation in there if invitation.until is not None and invitation.until <= now]
    await end(redis, over)
    return over


async def keep_users(redis: Redis) -> bool:
    """Over a restart of the server; False if it has no file for that, or we may not."""
    for command in (("ACL", "SAVE"), ("CONFIG", "REWRITE")):  # an aclfile, or users in the configuration file
        with suppress(CommandRefused):
            await redis.execute_command(*command)  # type: ignore[no-untyped-call]
            return True
    return False


async def _acl(redis: Redis, *words: str) -> Any:
    try:
        return await redis.execute_command("ACL", *words)  # type: ignore[no-untyped-call]
    except CommandRefused as error:
        said = str(error).partition(": ")[2].partition(";")[0]
        raise ServerError(
            f"this URL may not manage the server's users (ACL {words[0]}: {said}): use one that may, or make them in "
            "your provider's console as `anabranch acl` prints them; where there is neither, everybody shares one URL"
        ) from None


def new_password() -> str:
    return secrets.token_urlsafe(24)


def write_users(directory: Path, password: str) -> Path:
    """The file of an embedded server's users: whoever is in it stays, and `default` is who has the run's password. A
    file that does not say who `default` is would let everybody in."""
    file = directory / USERS_FILE
    lines = file.read_text("utf-8").splitlines() if file.exists() else []
    default = f"user default on #{hashlib.sha256(password.encode()).hexdigest()} ~* &* +@all"
    new = file.with_suffix(".new")
    new.unlink(missing_ok=True)
    new.touch(0o600)
    new.write_text("\n".join([default, *(line for line in lines if not line.startswith("user default "))]) + "\n")
    new.replace(file)
    return file
