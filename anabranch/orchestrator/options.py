"""Options of a synchronizer process, as passed from the command line."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

MB = 10**6  # bytes, as wherever people type sizes
GB = 10**9
WRITE_BUDGET_GB = 300.0  # per day, for a new run directory of `up`
MEMORY = "memory"  # payloads: a second server of `up`, which writes nothing to disk


@dataclass(frozen=True)
class PageOptions:
    """Status page options. Port 0 picks a free port, `token` enables control, and `names` lists additional allowed
    hosts, such as a proxy's. `price_per_hour` is per worker, in any currency."""

    host: str = "127.0.0.1"
    port: int = 0
    token: str | None = None
    names: tuple[str, ...] = ()
    price_per_hour: float | None = None
    public_url: str = ""  # the address at which a proxy publishes the page and the servers of `up`


@dataclass(frozen=True)
class LeadOptions:
    """Options that may differ between a run's synchronizers. Settings of the run itself are in `RunSpec`."""

    page: PageOptions | None = field(default_factory=PageOptions)  # None: no page
    init: Path | None = None  # safetensors file with version 0
    checkpoints: str | None = None  # a folder or an fsspec URL, instead of the run directory's own
    payloads: str = ""  # a second server for contributions, as `RunUrl.beside` takes it, or `MEMORY`; "": none
    advertised_payloads: str = ""  # the same server for members, if they reach it elsewhere
    drain_s: float = 0.0  # time to finish work in flight at shutdown
    journal_mb: int = 128  # size limit; 0 disables the journal
    event_log_mb: int = 256  # event log size limit (a few hours of thirty workers); 0 is unlimited
    archive_mb: int = 0  # size limit; 0 disables the archive
    alert_url: str | None = None
    sinks: tuple[str, ...] = ()  # experiment trackers, as `trackers.parse_sink` takes them
    write_budget_gb: float | None = None  # disk writes per day; 0: unlimited; None: `up` uses the directory's
    stay: bool = False  # go on serving a script's job after it has finished
    pinned: frozenset[str] = frozenset()  # `RunSpec.pinned` of the definition that an earlier start was given
    applied: frozenset[str] = frozenset()  # mutable settings that the caller applies to an existing run
