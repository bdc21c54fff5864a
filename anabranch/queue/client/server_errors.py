"""What a server's error replies mean: which pass by themselves, and what is said about the others.

redis-py cuts the first word off replies that it has a class for (NOPERM, READONLY, MASTERDOWN …) and leaves it on
others.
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

#: Errors of a server that pass by themselves: failing over, loading, out of disk, busy, without replicas.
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
#: What redis-py cut off. A class that derives from another comes before it.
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
    if (code := next((c for kind, c in _CLASSES.items() if isinstance(error, kind)), None)) is not None:
        return code
    first = str(error).partition(" ")[0]
    return first if first.isupper() and first.isalpha() else "ERR"


def is_passing(error: ResponseError) -> bool:
    """Whether the same command may succeed later."""
    return code_of(error) in _PASSING or _CROWDED in str(error)


_WORDS = {
    "NOREPLICAS": "the server refuses writes: too few replicas are in sync (min-replicas-to-write)",
    "MISCONF": "the server refuses writes: it cannot save to its disk (MISCONF: full, or not writable)",
    "READONLY": (_REPLICA := "the server refuses writes: it is a replica, by a fail-over or the URL"),
    "UNBLOCKED": _REPLICA,  # what a command that waited is told when its server becomes one
    "OOM": "the server refuses writes: its maxmemory is used up",
    "LOADING": "the server is loading its data",
    "BUSY": "the server is busy with a script of somebody's",
    "MASTERDOWN": "the server has lost its master and answers nothing until one is there, as in a fail-over",
    "CLUSTERDOWN": (_CLUSTER := "the cluster is failing over, lacks nodes, or moves the run"),
    "TRYAGAIN": _CLUSTER,
}
NO_ANSWER = "Redis does not answer"
_CROWDED = "max number of clients"  # from a plain server a connection error, from a cluster's node a refusal
_NO_MORE_CLIENTS = "the server takes no more clients (maxclients)"

_CERTIFICATE = (
    "the server's certificate is not trusted here ({why}): end the URL with &ssl_ca_certs=FILE, the certificate of "
    "whoever signed it, or trust any with &ssl_cert_reqs=none"
)
_OTHER_NAME = (
    "the server's certificate is not trusted here ({why}): name the host in the URL as its certificate does; nodes "
    "of a cluster name each other by address, or as their setting cluster-announce-hostname says"
)


def words(error: BaseException) -> str:
    """What an outage is, in one sentence: page, health check, log and `anabranch status` say the same."""
    if isinstance(error, AuthenticationError):
        return f"the server does not take our password: {error}"
    if isinstance(error, RedisError):
        text = str(error)
        if _CROWDED in text:
            return _NO_MORE_CLIENTS
        if (found := re.search(r"certificate verify failed: (.+?)\.? \(_ssl", text)) is not None:
            return (_OTHER_NAME if "not valid for" in found[1] else _CERTIFICATE).format(why=found[1])
        if (said := _WORDS.get(code_of(error))) is not None:
            return said
        if isinstance(error, ResponseError):
            return f"the server refuses for now: {' '.join(str(error).split()):.120}"
    return NO_ANSWER


def out_of_reach(error: BaseException, silent: str = "no answer") -> str:
    """`words` for somebody who does not wait: with what was said, and what to look at. `silent`: for an error without
    words."""
    if (what := words(error)) != NO_ANSWER:
        return what
    said = " ".join(str(error).split()) or silent
    return f"{said.rstrip('.')}; is the server running, and the address right?"


def refused(error: RedisError, command: Sequence[Any]) -> CommandRefused:
    """An error reply as one line: which command, what the server says, and what to do about it."""
    said, code = " ".join(str(error).split()), code_of(error)
    if code in _CLUSTERS:
        said = f"{code} {said}"  # which without that word says little
    return CommandRefused(f"the server refuses {named(command)}: {said}; {_advice(code, said)}", code)


def too_large(command: Sequence[Any], limit: int, setting: str) -> CommandRefused:
    """The error for a value that is longer than `limit` bytes, which `setting` of the server says."""
    said = f"a value of {largest(command):,} bytes, and its {setting} allows {limit:,}"
    return CommandRefused(f"the server refuses {named(command)}: {said}; raise it (CONFIG SET {setting})")


def perhaps_too_large(command: Sequence[Any]) -> str:
    """What to say if a connection ends each time with this command and the server's limit cannot be read."""
    limits = "proto-max-bulk-len or client-query-buffer-limit"
    return f"if it ends so each time, {limits} may be below the {largest(command):,} bytes of this value"


def named(command: Sequence[Any]) -> str:
    """A command and the key it is about, without its values."""
    words = [_text(word) for word in command]
    name, keys = words[0], words[1:2]
    if name in ("EVAL", "EVALSHA"):
        name, keys = f"{name} (a script)", words[3:4]
    elif "STREAMS" in words:
        keys = words[words.index("STREAMS") + 1 :][:1]
    return " ".join([name, *(key for key in keys if key)])


def largest(command: Sequence[Any]) -> int:
    """Bytes of the longest value in a command."""
    return max((memoryview(word).nbytes for word in command if isinstance(word, bytes | memoryview)), default=0)


def _text(word: Any) -> str:
    """A word of a command; "" for a value that says nothing to people."""
    if isinstance(word, bytes | bytearray | memoryview):
        return ""
    text = str(word)
    return text if len(text) <= 200 and text.isprintable() else ""


def _advice(code: str, said: str) -> str:
    lower = said.lower()
    if code == "NOPERM" or "no permissions" in lower or "acl failure" in lower or "can't run this command" in lower:
        return f"the URL's user needs that permission: {PERMISSIONS}"
    if code == "WRONGTYPE":
        return "something else was written there: rename or delete that key"
    if "bulk length" in lower or "exceeds maximum allowed size" in lower:
        return _BULK
    if "unknown command" in lower or "unknown subcommand" in lower:
        return "use Redis 7.0 or newer, or Valkey, with all commands enabled (rename-command, a proxy's list)"
    if code in _CLUSTERS:
        return "this is one node of a cluster, and whoever may ask it (+cluster|nodes) finds the one that has the run"
    if code == "DENIED":
        return "give the server a password, or turn its protected-mode off"
    if "db index is out of range" in lower:
        return "the number after the host names a database that the server has not (`databases`)"
    return "look at the server's log and settings"
