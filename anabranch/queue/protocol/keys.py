"""Defines all Redis key names.

Every key of a run starts with `anabranch:{run/s}:`; the braces are a hash tag (all keys of one shard live in
one slot of a Redis Cluster), s is the shard. Type and content of each:

| key | type | written by | content |
| --- | --- | --- | --- |
| `spec` | string | synchronizer | msgpack: spec, its hash, layout |
| `payloads` | string | leader | address of a second server with its password, which `spec` lacks |
| `lease` | string, TTL | leader | owner |
| `epoch` | string | leader | `number:owner`, the fencing token |
| `state` | hash | leader | see below |
| `ledger` | hash | leader | `<incarnation>:<fragment>:<column>` in whole tokens |
| `history` | hash | leader | metric history (`orchestrator/reporting/history.py`) |
| `broadcast` | stream, trimmed | leader | `n` (number), `m` (envelope) |
| `tape` | stream, trimmed | leader | `e` (msgpack entry of the event log) |
| `control` | stream | operators | `m` (envelope) |
| `contributions:<worker>` | stream | that worker | `m` (envelope) |
| `progress:<worker>` | stream, trimmed | that worker | `m` (envelope) |
| `mergers` | stream, trimmed, TTL | mergers | see `orchestrator/model/remote/protocol.py` |
| `merger:<name>` | stream, trimmed, TTL | leader | requests to that merger |
| `knock` | pub/sub channel | joiners | the name of a member with a pending registration |
| `checkpoints` | pub/sub channel | the owner | a request (`checkpoint_transfer.py`) |
| `checkpoints:<id>` | pub/sub channel | leader | the reply to it |
| `host` | string | `anabranch up` | JSON: a `Notice` (`host.py`) |
| `host:jobs` | string | `anabranch up` | JSON: the list of jobs, if `launch --on` has started it |
| `host:launch` | string, TTL | `anabranch up` | JSON: that launch's heading and machines |
| `visit:<name>:<id>` | string, TTL | that member's program | JSON: a `Visit` or an `Announcement` |
| `visits` | pub/sub channel | programs | `<name>:<id>` of a visit that lasts or has ended |
| `announcements` | pub/sub channel | `launch --on` | `<name>:<id>` of an announcement that has changed |
| `answer:<name>:<id>` | string, TTL | `anabranch up` | JSON: the `Answer` to that visit |
| `blob:<owner>:<id>:<n>` | string | owner | one chunk of a payload |
| `blob:<worker>:past` | string, TTL | a late worker | msgpack: a `SnapshotRequest` (`queue/past/`) |
| `blob:<holder>:past:<worker>` | string, TTL | that holder | msgpack: its `SnapshotReply` |
| `blob:<worker>:outputs:<place>` | string, TTL | that replica | its encrypted rows of a divided call's outputs |
| `blob:_data:manifest` | string | `anabranch share` | JSON: the shared archives (`shared_data.py`) |
| `blob:_data:<digest>` | string | `anabranch share` | one chunk of an archive |

On a cluster, large payloads use other slots (`anabranch:{run/<slot>}:`). The payload's id encodes its slot.

A key that could not be read is renamed to `NAME:damaged` before a copy of the run takes its place.

Fields of `state`, and their readers:

| field | read by | content |
| --- | --- | --- |
| `write`, `epoch` | the fenced write | number of the last write; of the last epoch |
| `broadcast` | members | number of the last entry of `broadcast` |
| `head`, `fragment:<p>`, `own:<n>` | members | messages `Head`, `FragmentHead`, `Own` |
| `picture` | `anabranch status` | status, at most a second old |
| `server` | the next leader | run_id of the server instance that the leader writes to |
| `core`, `member:<n>` | the next leader | the core's record |
| `new:<field>` | readers of `picture`, `core` or `member:<n>` | later changes (`record_changes.py`) |
| `rest:<p>`, `momentum:<p>` | the next leader; a closing worker | blobs: the rounding remainder of Θ; the momentum |
"""

from __future__ import annotations

import secrets

PREFIX = "anabranch:"
SYNCHRONIZER = "_"  # owner of the synchronizer's blobs; no worker's name may start with it


RUNS = PREFIX + "{"  # prefix of all runs' keys
SPECS = PREFIX + "{*/0}:spec"  # every run's definition, as a pattern


def run_of(key: str) -> str:
    """Return the run that a key belongs to."""
    return key.removeprefix(PREFIX + "{").rpartition("/")[0]


_RANDOM_DIGITS = 24  # the rest of a payload id encodes its slot


def payload_id(slot: int, digest: bytes = b"") -> str:
    """Return an id in this slot, which is random unless it is taken from a `digest`."""
    return (digest or secrets.token_bytes(_RANDOM_DIGITS)).hex()[:_RANDOM_DIGITS] + (f"{slot:x}" if slot else "")


def blob_slot(blob_id: str) -> int:
    """Return a payload's slot number. 0 is the run's own slot."""
    return int(blob_id[_RANDOM_DIGITS:] or "0", 16)


class Keys:
    """The names of one run's Redis keys."""

    def __init__(self, run: str) -> None:
        self.run = run
        self.prefix = f"{PREFIX}{{{run}/0}}:"
        self.everywhere = f"{PREFIX}{{{run}/"  # prefix of the run's keys in all slots
        self.spec = self.prefix + "spec"
        self.payloads = self.prefix + "payloads"
        self.lease = self.prefix + "lease"
        self.epoch = self.prefix + "epoch"
        self.state = self.prefix + "state"
        self.ledger = self.prefix + "ledger"
        self.broadcast = self.prefix + "broadcast"
        self.event_log = self.prefix + "tape"
        self.history = self.prefix + "history"
        self.control = self.prefix + "control"
        self.knock = self.prefix + "knock"
        self.host = self.prefix + "host"
        self.host_jobs = self.host + ":jobs"
        self.host_launch = self.host + ":launch"
        self.visits = self.prefix + "visits"
        self.announcements = self.prefix + "announcements"
        self.checkpoint_requests = self.prefix + "checkpoints"
        self.mergers = self.prefix + "mergers"
        self.shared_data = f"{self.prefix}blob:{SYNCHRONIZER}data:"  # Every invitation can read blobs.
        self.data_manifest = self.shared_data + "manifest"

    def visit(self, visit_id: str) -> str:
        return f"{self.prefix}visit:{visit_id}"

    def answer(self, visit_id: str) -> str:
        return f"{self.prefix}answer:{visit_id}"

    def data_chunk(self, digest: str) -> str:
        return self.shared_data + digest

    def checkpoint_replies(self, client: str) -> str:
        return f"{self.checkpoint_requests}:{client}"

    def snapshot_request(self, worker: str) -> str:
        return f"{self.prefix}blob:{worker}:past"

    def snapshot_reply(self, holder: str, worker: str) -> str:
        return f"{self.prefix}blob:{holder}:past:{worker}"

    def outputs(self, worker: str, place: str) -> str:
        return f"{self.prefix}blob:{worker}:outputs:{place}"

    def contributions(self, worker: str) -> str:
        return f"{self.prefix}contributions:{worker}"

    def progress(self, worker: str) -> str:
        return f"{self.prefix}progress:{worker}"

    def merger(self, name: str) -> str:
        return f"{self.prefix}merger:{name}"

    def blob(self, owner: str, blob_id: str, chunk: int) -> str:
        return f"{self.at(blob_slot(blob_id))}blob:{owner}:{blob_id}:{chunk}"

    def at(self, slot: int) -> str:
        """Return the key prefix of a payload slot."""
        if slot:
            return f"{self.everywhere}{slot:04x}}}:"
        return self.prefix

    @property
    def blobs(self) -> tuple[str, str]:
        """Prefix patterns of payload keys in all slots. They must be exact, because ACL write rules use them."""
        return f"{self.prefix}blob:", f"{self.everywhere}{'[0-9a-f]' * 4}}}:blob:"


# Fields of `state`.
HEAD_FIELD = "head"
BROADCAST_FIELD = "broadcast"
STATUS_FIELD = "picture"
SERVER_FIELD = "server"
CORE_FIELD = "core"


def fragment_field(fragment: int) -> str:
    return f"fragment:{fragment}"


def leaders_field(part: str, fragment: int) -> str:
    """The field for a part of a version that training does not need: `rest` or `momentum`."""
    return f"{part}:{fragment}"


def own_field(incarnation: int) -> str:
    return f"own:{incarnation}"


def member_field(incarnation: int) -> str:
    return f"member:{incarnation}"


def ledger_field(incarnation: int, fragment: int, column: str) -> str:
    return f"{incarnation}:{fragment}:{column}"
