"""Network namespaces joined by rate-limited, full-duplex links. Needs root and iproute2."""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

BURST_S = 0.008  # A longer burst would carry much of a small model's update for free.
LEAST_BURST_BYTES = 1 << 16
QUEUE_S = 0.05
LEAST_QUEUE_BYTES = 1 << 15  # With fewer packets, TCP would mostly recover from a loss by a timeout.

_networks = itertools.count()


class Host(NamedTuple):
    address: str = "127.0.0.1"
    prefix: tuple[str, ...] = ()  # runs a command on this host
    namespace: str = ""


def _run(command: str) -> str:
    return subprocess.run(command.split(), check=True, stdout=subprocess.PIPE, text=True).stdout


@contextmanager
def linked_hosts(rate: str, remote: int = 1) -> Iterator[list[Host]]:
    """Yield a hub, and `remote` hosts that each reach it and one another through a link of their own."""
    hosts, network = [], next(_networks)
    with ExitStack() as stack:
        for number in range(remote + 1):
            name, address = f"anabranch-{os.getpid()}-{network}-{number}", f"192.0.2.{number + 1}"
            _run(f"ip netns add {name}")
            stack.callback(_run, f"ip netns delete {name}")
            hosts.append(Host(address, ("ip", "netns", "exec", name, "env", "GLOO_SOCKET_IFNAME=wire"), name))
            hub = hosts[0].namespace
            if number:
                _run(f"ip -n {hub} link add name port{number} type veth peer name wire netns {name}")
                _run(f"ip -n {hub} link set dev port{number} master wire up")
            else:
                _run(f"ip -n {hub} link add name wire type bridge")
            _run(f"ip -n {name} address add {address}/24 dev wire")
            for device in ("lo", "wire"):
                _run(f"ip -n {name} link set dev {device} up")
        limit(hosts, rate)
        yield hosts


def bits_per_s(rate: str) -> float:
    if (given := re.fullmatch(r"(\d+)([kmg])bit", rate)) is None:
        raise ValueError(f"link rate {rate!r}: expected a rate such as 100mbit or 1gbit")
    return int(given[1]) * {"k": 1e3, "m": 1e6, "g": 1e9}[given[2]]


def limit(hosts: Sequence[Host], rate: str, least_burst_bytes: int = LEAST_BURST_BYTES) -> None:
    """Set the rate of every link in both directions, for example to `100mbit` or `1gbit`."""
    bytes_per_s = bits_per_s(rate) / 8
    burst = max(least_burst_bytes, int(bytes_per_s * BURST_S))
    queue = max(LEAST_QUEUE_BYTES, burst + int(bytes_per_s * QUEUE_S))
    for number, host in enumerate(hosts[1:], start=1):
        for namespace, device in ((hosts[0].namespace, f"port{number}"), (host.namespace, "wire")):
            _run(f"tc -n {namespace} qdisc replace dev {device} root tbf rate {rate} burst {burst} limit {queue}")


def traffic(host: Host) -> tuple[int, int]:
    """Return the bytes that a remote host has sent and received."""
    counters = json.loads(_run(f"ip -n {host.namespace} -s -j link show wire"))[0]["stats64"]
    return counters["tx"]["bytes"], counters["rx"]["bytes"]
