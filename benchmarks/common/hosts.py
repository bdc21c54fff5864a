"""Two network namespaces joined by a rate-limited, full-duplex link. Needs root and iproute2."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple


class Host(NamedTuple):
    address: str = "127.0.0.1"
    prefix: tuple[str, ...] = ()  # runs a command on this host


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True)


@contextmanager
def linked_hosts(rate: str) -> Iterator[list[Host]]:
    names, hosts = [f"anabranch-{os.getpid()}-{side}" for side in "ab"], []
    with ExitStack() as stack:
        for name in names:
            _run(f"ip netns add {name}")
            stack.callback(_run, f"ip netns delete {name}")
        _run(f"ip -n {names[0]} link add name wire type veth peer name wire netns {names[1]}")
        for number, name in enumerate(names, start=1):
            _run(f"ip -n {name} address add 192.0.2.{number}/24 dev wire")
            for device in ("lo", "wire"):
                _run(f"ip -n {name} link set dev {device} up")
            _run(f"tc -n {name} qdisc add dev wire root tbf rate {rate} burst 1mb latency 50ms")
            hosts.append(Host(f"192.0.2.{number}", ("ip", "netns", "exec", name, "env", "GLOO_SOCKET_IFNAME=wire")))
        yield hosts
