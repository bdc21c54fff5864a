"""The one owner of key names.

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
| `history` | hash | leader | curves and counts for people (`orchestrator/reporting/history.py`) |
| `broadcast` | stream, trimmed | leader | `n` (number), `m` (envelope) |
| `tape` | stream, trimmed | leader | `e` (msgpack event) |
| `control` | stream | operators | `m` (envelope) |
| `contributions:<worker>` | stream | that worker | `m` (envelope) |
| `progress:<worker>` | stream, trimmed | that worker | `m` (envelope) |
| `mergers` | stream, trimmed, TTL | who merges for the leader | see `orchestrator/model/remote/calls.py` |
| `merger:<name>` | stream, trimmed, TTL | leader | what it asks of that process |
| `knock` | pub/sub channel | joiners | a name whose inbox is to be read |
| `blob:<owner>:<id>:<n>` | string | owner | one chunk of a payload |

On a cluster chunks of larger payloads lie in other slots, under `anabranch:{run/<home>}:`, and the payload's id names
that home.

A key that could not be read is renamed to `NAME:damaged` before a copy of the run takes its place.

Fields of `state`, and who else reads them:

| field | read by | content |
| --- | --- | --- |
| `write`, `epoch` | the fenced write | number of the last write; of the last epoch |
| `broadcast` | members | number of the last entry of `broadcast` |
| `head`, `fragment:<p>`, `own:<n>` | members | messages `Head`, `FragmentHead`, `Own` |
| `picture` | `anabranch status` | what the page shows, at most a second old |
| `server` | the next leader | run_id of the server's life that the leader writes to |
| `core`, `member:<n>` | the next leader | the core's record |
| `new:<field>` | whoever reads `picture`, `core` or `member:<n>` | what changed since (`record_changes.py`) |
| `rest:<p>`, `momentum:<p>` | the next leader; a closing worker | claims: the rounding remainder of Θ; the momentum |
"""

from __future__ import annotations

import secrets

PREFIX = "anabranch:"
SYNCHRONIZER = "_"  # owner of the synchronizer's blobs; no worker's name may start with it


RUNS = PREFIX + "{"  # how every run's keys begin
SPECS = PREFIX + "{*/0}:spec"  # every run's definition, as a pattern


def run_of(key: str) -> str:
    """The run whose key it is."""
    return key.removeprefix(PREFIX + "{").rpartition("/")[0]


_RANDOM_DIGITS = 24  # of a payload's id; what follows is its home


def payload_id(home: int) -> str:
    """A fresh one."""
    return secrets.token_hex(_RANDOM_DIGITS // 2) + (f"{home:x}" if home else "")


def home_of(blob_id: str) -> int:
    """Where a payload lies: 0 is where everything else of the run is."""
    return int(blob_id[_RANDOM_DIGITS:] or "0", 16)


class Keys:
    """Key names of one run."""

    def __init__(self, run: str) -> None:
        self.run = run
        self.prefix = f"{PREFIX}{{{run}/0}}:"
        self.everywhere = f"{PREFIX}{{{run}/"  # every key of the run begins so
        self.spec = self.prefix + "spec"
        self.payloads = self.prefix + "payloads"
        self.lease = self.prefix + "lease"
        self.epoch = self.prefix + "epoch"
        self.state = self.prefix + "state"
        self.ledger = self.prefix + "ledger"
        self.broadcast = self.prefix + "broadcast"
        self.tape = self.prefix + "tape"
        self.history = self.prefix + "history"
        self.control = self.prefix + "control"
        self.knock = self.prefix + "knock"
        self.mergers = self.prefix + "mergers"

    def contributions(self, worker: str) -> str:
        return f"{self.prefix}contributions:{worker}"

    def progress(self, worker: str) -> str:
        return f"{self.prefix}progress:{worker}"

    def merger(self, name: str) -> str:
        return f"{self.prefix}merger:{name}"

    def blob(self, owner: str, blob_id: str, chunk: int) -> str:
        return f"{self.at(home_of(blob_id))}blob:{owner}:{blob_id}:{chunk}"

    def at(self, home: int) -> str:
        """How keys begin at one home of payloads."""
        return f"{self.everywhere}{home:04x}}}:" if home else self.prefix

    @property
    def blobs(self) -> tuple[str, str]:
        """Patterns for how payloads begin, here and at other homes. They match nothing else: a right to write one's
        own must not reach into what counts as another's."""
        return f"{self.prefix}blob:", f"{self.everywhere}{'[0-9a-f]' * 4}}}:blob:"


# Fields of `state`.
HEAD_FIELD = "head"
BROADCAST_FIELD = "broadcast"
PICTURE_FIELD = "picture"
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
