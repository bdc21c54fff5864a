"""A reserved port stays free until its server starts."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.common.ports import BLOCK, PORTS, reserved_port

KERNELS_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def whole_block():
    return {reserved_port() for _ in range(BLOCK)}


@pytest.mark.skipif(not KERNELS_RANGE.exists(), reason="only Linux has this file")
def test_the_kernel_picks_no_reserved_port():
    lowest, highest = map(int, KERNELS_RANGE.read_text().split())
    assert not set(PORTS) & set(range(lowest, highest + 1))
    assert whole_block() <= set(PORTS)


def test_ports_differ_although_no_server_listens_yet():
    assert len({reserved_port() for _ in range(20)}) == 20


def test_a_port_is_skipped_while_a_server_listens_on_it():
    port = reserved_port()
    with socket.create_server(("127.0.0.1", port)):
        assert port not in whole_block()
    assert port in whole_block()


@pytest.mark.processes
def test_another_process_gets_other_ports():
    ours = whole_block()
    program = "from benchmarks.common.ports import reserved_port; print(reserved_port())"
    theirs = subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parents[2])
    assert int(theirs) not in ours
