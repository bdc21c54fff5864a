"""A laptop and machines with SSH servers. Each has a link of its own, and any two have the same round trip."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common import ssh_machines
from benchmarks.common.hosts import Host, limit, linked_hosts
from benchmarks.common.latency import delayed
from benchmarks.full_size.cases import Case

PROGRAMS = ("ip", "tc", "ssh", "sshd", "rsync")
ROUND_TRIP_S = 0.02
LEAST_BURST_BYTES = 3200  # Two packets. The usual burst would carry a scale model's whole fragment for free.


def set_rate(hosts: Sequence[Host], mbit: float) -> None:
    """`hosts` begins with the hub."""
    limit(hosts, f"{round(1000 * mbit)}kbit", LEAST_BURST_BYTES)


@dataclass(frozen=True)
class Fleet:
    case: Case
    hub: Host
    network: ssh_machines.Network
    set_round_trip: Callable[[float], None]

    @property
    def hosts(self) -> list[Host]:
        return [self.hub, self.network.laptop, *self.network.machines.values()]

    def use_real_rates(self) -> None:
        """The launcher then places the host as it would for the real job, and installs as fast."""
        self._divide_rates(1.0)
        self.set_round_trip(ROUND_TRIP_S)

    def use_scaled_rates(self) -> None:
        self._divide_rates(self.case.definition.scale * self.case.stretch)
        self.set_round_trip(ROUND_TRIP_S * self.case.stretch)

    def _divide_rates(self, divisor: float) -> None:
        set_rate(self.hosts, self.case.mbit / divisor)
        set_rate([self.hub, self.network.laptop], self.case.laptop_mbit / divisor)


@contextmanager
def fleet_for(case: Case, folder: Path) -> Iterator[Fleet]:
    with ExitStack() as stack:
        hub, laptop, *others = stack.enter_context(linked_hosts(f"{case.mbit}mbit", case.workers + 1))
        set_round_trip = stack.enter_context(delayed([hub, laptop, *others], ROUND_TRIP_S))
        servers: list[subprocess.Popen[bytes]] = []
        stack.callback(ssh_machines.end_processes, [laptop, *others], servers)
        network = ssh_machines.Network(
            folder, laptop, {f"m{number}": one for number, one in enumerate(others, start=1)}
        )
        ssh_machines.set_up_laptop(network)
        for name in network.machines:
            servers.append(ssh_machines.boot(network, name))
        fleet = Fleet(case, hub, network, set_round_trip)
        fleet.use_real_rates()
        yield fleet
