"""Classifies server errors as transient or permanent, and formats them with a remedy.

redis-py strips the error code from replies that it has a class for (NOPERM, READONLY …), and keeps it on others.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from redis.exceptions import (
    AskError,
    AuthenticationError,
    BusyLoadingError,
    ClusterCrossSlotError,
    ClusterDownError,
    ExecAbortError,
    MasterDownError,
    MovedError,
    NoPermissionError,
    NoScriptError,
    OutOfMemoryError,
    ReadOnlyError,
    RedisError,
    ResponseError,
    TryAgainError,
)

from anabranch.errors import CommandRefused

#: Transient errors: failover, loading, a full disk, a busy server, or missing replicas.
_PASSING = (
    "READONLY",
    "LOADING",
    "MISCONF",
    "MASTERDOWN",
    "BUSY",
    "NOREPLICAS",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "OOM",
    "UNBLOCKED",
)
#: The codes that redis-py strips. Subclasses precede their bases.
_CLASSES = {
    NoPermissionError: "NOPERM",
    ReadOnlyError: "READONLY",
    OutOfMemoryError: "OOM",
    MasterDownError: "MASTERDOWN",
    ClusterDownError: "CLUSTERDOWN",
    TryAgainError: "TRYAGAIN",
    MovedError: "MOVED",
    AskError: "ASK",
    ClusterCrossSlotError: "CROSSSLOT",
    BusyLoadingError: "LOADING",
    NoScriptError: "NOSCRIPT",
    ExecAbortError: "EXECABORT",
}
#: Errors that only a cluster's nodes give, for a key that another node has.
_CLUSTERS = ("MOVED", "ASK", "CROSSSLOT")

PERMISSIONS = "ACL SETUSER NAME ~anabranch:* &anabranch:* +@all -@dangerous +info +config|get"
_BULK = "the server's proto-max-bulk-len is lower: raise it (CONFIG SET proto-max-bulk-len 512mb)"


def code_of(error: RedisError) -> str:
    """The reply's first word: `WRONGTYPE`, `NOPERM`, `MISCONF` …; `ERR` where there is none."""
    code = next((c for kind, c in _CLASSES.items() if isinstance(error, kind)), None)
    if code is not None:
        return code
    first = str(error).partition(" ")[0]
    if first.isupper() and first.isalpha():
        return first
    return "ERR"


def is_passing(error: ResponseError) -> bool:
    """Whether the same command may succeed later."""
    return code_of(error) in _PASSING or _CROWDED in str(error)


_WORDS = {
    "NOREPLICAS": "the server refuses writes: too few replicas are in sync (min-replicas-to-write)",
    "MISCONF": "the server refuses writes: it cannot save to its disk (MISCONF: full, or not writable)",
    "READONLY": (_REPLICA := "the server refuses writes: it is a replica, by a fail-over or the URL"),
    "UNBLOCKED": _REPLICA,  # sent to blocked commands when a primary is demoted
    "OOM": "the server refuses writes: its maxmemory is used up",
    "LOADING": "the server is loading its data",
    "BUSY": "the server is busy running a script",
    "MASTERDOWN": "the server has lost its master and is unavailable until the fail-over ends",
    "CLUSTERDOWN": (_CLUSTER := "the cluster is failing over, lacks nodes, or moves the run"),
    "TRYAGAIN": _CLUSTER,
}
NO_ANSWER = "Redis does not answer"
_CROWDED = "max number of clients"  # from a plain server a connection error, from a cluster's node a refusal
MORE_CLIENTS = "Its limit of open files may cap that number: raise `ulimit -Hn` on its machine, and restart it"
_NO_MORE_CLIENTS = f"the server accepts no more clients (maxclients). {MORE_CLIENTS}"

_CERTIFICATE = (
    "the server's certificate is not trusted here ({why}): end the URL with &ssl_ca_certs=FILE, the certificate of "
    "its issuer, or trust any with &ssl_cert_reqs=none"
)
_OTHER_NAME = (
    "the server's certificate is not trusted here ({why}): name the host in the URL as its certificate does; nodes "
    "of a cluster name each other by address, or as their setting cluster-announce-hostname says"
)


def words(error: BaseException) -> str:
    """Describe an outage in one sentence, for the status page, health check, log and `anabranch status`."""
    return _known_cause(error) or NO_ANSWER


def is_unanswered(error: BaseException) -> bool:
    """Whether the server has not answered at all, as opposed to rejecting the connection or a command."""
    return _known_cause(error) is None


def _known_cause(error: BaseException) -> str | None:
    if isinstance(error, AuthenticationError):
        return f"the server rejected the password: {error}"
    if isinstance(error, RedisError):
        text = str(error)
        if _CROWDED in text:
            return _NO_MORE_CLIENTS
        found = re.search(r"certificate verify failed: (.+?)\.? \(_ssl", text)
        if found is not None:
            return (_OTHER_NAME if "not valid for" in found[1] else _CERTIFICATE).format(why=found[1])
        message = _WORDS.get(code_of(error))
        if message is not None:
            return message
        if isinstance(error, ResponseError):
            return f"the server is temporarily refusing commands: {' '.join(str(error).split()):.120}"
    return None


def out_of_reach(error: BaseException, silent: str = "no answer") -> str:
    """Describe a connection error and what to check. `silent` is used if the error has no message."""
    cause = _known_cause(error)
    if cause is not None:
        return cause
    message = " ".join(str(error).split()) or silent
    return f"{message.rstrip('.')}; is the server running, and the address right?"


def refused(error: RedisError, command: Sequence[Any]) -> CommandRefused:
    """Format an error reply with its command and a remedy."""
    message = " ".join(str(error).split())
    code = code_of(error)
    if code in _CLUSTERS:
        message = f"{code} {message}"  # these replies are meaningless without their code
    return CommandRefused(f"the server refuses {named(command)}: {message}; {_advice(code, message)}", code)


def too_large(command: Sequence[Any], limit: int, setting: str) -> CommandRefused:
    """Build the error for a value above the `limit` that `setting` imposes."""
    message = f"a value of {largest(command):,} bytes, and its {setting} allows {limit:,}"
    return CommandRefused(f"the server refuses {named(command)}: {message}; raise it (CONFIG SET {setting})")


def perhaps_too_large(command: Sequence[Any]) -> str:
    """Suggest a size limit as the cause of a disconnect, when the limit cannot be read."""
    limits = "proto-max-bulk-len or client-query-buffer-limit"
    return f"if this keeps happening, {limits} may be below the {largest(command):,} bytes of this value"


def named(command: Sequence[Any]) -> str:
    """A command and the key it is about, without its values."""
    words = [_text(word) for word in command]
    name = words[0]
    keys = words[1:2]
    if name in ("EVAL", "EVALSHA"):
        name = f"{name} (a script)"
        keys = words[3:4]
    elif "STREAMS" in words:
        keys = words[words.index("STREAMS") + 1 :][:1]
    return " ".join([name, *(key for key in keys if key)])


def largest(command: Sequence[Any]) -> int:
    """Return the size of a command's longest value, in bytes."""
    return max((memoryview(word).nbytes for word in command if isinstance(word, bytes | memoryview)), default=0)


def _text(word: Any) -> str:
    """Format a command argument, or return "" for binary or long values."""
    if isinstance(word, bytes | bytearray | memoryview):
        return ""
    text = str(word)
    if len(text) <= 200 and text.isprintable():
        return text
    return ""


def _advice(code: str, message: str) -> str:
    lower = message.lower()
    if code == "NOPERM" or "no permissions" in lower or "acl failure" in lower or "can't run this command" in lower:
        return f"the URL's user needs that permission: {PERMISSIONS}"
    if code == "WRONGTYPE":
        return "something else was written there: rename or delete that key"
    if "bulk length" in lower or "exceeds maximum allowed size" in lower:
        return _BULK
    if "unknown command" in lower or "unknown subcommand" in lower:
        return "use Redis 7.0 or newer, or Valkey, with all commands enabled (rename-command, a proxy's list)"
    if code in _CLUSTERS:
        return "this is one node of a cluster; the URL's user needs +cluster|nodes to find the run's node"
    if code == "DENIED":
        return "give the server a password, or turn its protected-mode off"
    if "db index is out of range" in lower:
        return "the number after the host names a database that the server does not have (`databases`)"
    return "look at the server's log and settings"
