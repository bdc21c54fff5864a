"""Measures the routes of a launch, and finds the machine for its host.

Only a candidate for the host needs Python, so a machine that is still installing is measured like the others. One
that answers late is left out. A measurement that fails costs no more than its result.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import math
import os
import secrets
import shlex
import socket
import time
from asyncio.subprocess import Process
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial

from anabranch._util.loops import end_tasks
from anabranch.errors import MachineFailed
from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.launch.ssh.connection.shell import MachineShell
from anabranch.launch.ssh.connection.subprocesses import read_report, write
from anabranch.launch.ssh.host import placement
from anabranch.launch.ssh.host.placement import Candidate, HostPlacement, Link
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.remote import filler

LATE_S = 1.0  # for the other machines to answer, after the first
SLOW_LATE_S = 5.0  # likewise if the links are slow, so that the answer matters
LINKS_S = 1.25  # after which no further link is measured
READY_S = 3.0  # for another machine to become ready, if the first is no good host
PREFERRED_S = 5.0  # for the machine of an earlier launch's host to become ready
PEERS_S = 1.5  # for the next machine to reach a candidate
GIVE_UP_S = 15.0  # for one measurement

_PINGS = 3
_FIRST_BYTES = 1 << 17
_MAX_BYTES = 1 << 20  # of one transfer
_MAX_TRANSFERS = 4  # in each direction, at most
_TRANSFER_S = 0.25  # A transfer of this length shows the link's rate.
_VERY_SLOW_S = 1.5
_NEAR_S = 0.005
_POLL_INTERVAL_S = 0.02
_BEGUN = b"anabranch: measuring\n"
# Random filler cannot be compressed. The launcher awaits each answer, so `head` never reads the next request.
_ECHO = f"""echo '{_BEGUN.decode().strip()}'
while read -r way count; do
    case $way in up) head -c "$count" >/dev/null ;; down) head -c "$count" /dev/urandom ;; esac
    echo
done"""
FAILURES = (MachineFailed, TimeoutError, OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError)

#: Starts a machine's installation, or waits for it, in a task that outlives the measurement.
Prepare = Callable[[Machine], asyncio.Task[bool]]


async def choose(machines: Mapping[str, Machine], prepare: Prepare, measured: asyncio.Event) -> HostPlacement:
    """Measure the links, and return the best machine for the host.

    `measured` is set once the machines that have answered so far are measured.
    """
    links = await _measure_links(list(machines.values()), measured)
    measured.set()
    checked = [machine for machine in machines.values() if machine.connection_count and not _is_busy(machine)]
    workers = [machine for machine in checked if machine.info.has_gpu] or checked
    links = {machine.name: links[machine.name] for machine in workers if machine.name in links}
    if placement.is_fast(links):
        return placement.decide(links, [])
    trains_here = any(machine.shell.is_local for machine in workers)
    return await _choose_among([machines[name] for name in links], links, prepare, trains_here)


async def can_host_soon(machine: Machine, prepare: Prepare) -> bool:
    """Whether the machine of an earlier launch's host is free, and gets ready before a measurement would be over."""
    with suppress(TimeoutError):
        async with asyncio.timeout(PREFERRED_S):
            while not machine.connection_count:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_INTERVAL_S)
            return not _is_busy(machine) and await asyncio.shield(prepare(machine))
    return False


async def best_reached(machines: Sequence[Machine]) -> Machine:
    """Return the first of the machines that forwards ports, and that most of the others reach directly."""
    scores = {machines[0]: -1}
    for machine in machines if len(machines) > 1 else ():
        others = [other for other in machines if other is not machine]
        with suppress(*FAILURES):
            candidate = await machine.persist(partial(measure_candidate, machine, others))
            scores[machine] = candidate.forwards_ports + len(candidate.rates)
            if len(candidate.rates) == len(others):
                break
    return max(scores, key=scores.__getitem__)


async def _choose_among(
    machines: Sequence[Machine], links: Mapping[str, Link], prepare: Prepare, trains_here: bool
) -> HostPlacement:
    """Measure the machines in the order in which they become ready, until one is a good host."""
    preparing = {prepare(machine): machine for machine in machines}
    candidates: list[Candidate] = []
    give_up_at = math.inf
    while preparing and time.monotonic() < give_up_at:
        await asyncio.sleep(_POLL_INTERVAL_S)
        done = [task for task in preparing if task.done()]
        if not done:
            continue
        machine = preparing.pop(done[0])
        is_ready = done[0].result()
        if not is_ready:
            continue
        give_up_at = min(give_up_at, time.monotonic() + READY_S)
        others = [other for other in machines if other is not machine]
        with suppress(*FAILURES):
            candidates.append(await measure_candidate(machine, others))
        if placement.decide(links, candidates, trains_here=trains_here).machine:
            break
    return placement.decide(links, candidates, trains_here=trains_here)


def _is_busy(machine: Machine) -> bool:
    """Such a machine gets no worker, and should get no installation either."""
    return bool(machine.info.gpus) and not machine.info.free_gpus


async def _measure_links(machines: Sequence[Machine], measured: asyncio.Event) -> dict[str, Link]:
    """Measure one machine at a time, because they share this machine's link."""
    links: dict[str, Link] = {}
    waiting = [machine for machine in machines if not machine.shell.is_local]
    enough = 2 * len(waiting) * placement.ENOUGH_BYTES_PER_S
    while waiting and not any(machine.connection_count for machine in machines):  # noqa: ASYNC110
        await asyncio.sleep(_POLL_INTERVAL_S)
    first_at = time.monotonic()
    while waiting:
        connected = [machine for machine in waiting if machine.connection_count]
        if not connected:
            if links:
                measured.set()
            patience_s = LATE_S if placement.is_fast(links) else SLOW_LATE_S
            if time.monotonic() - first_at > patience_s:
                break
            await asyncio.sleep(_POLL_INTERVAL_S)
            continue
        machine = connected[0]
        waiting.remove(machine)
        if links and time.monotonic() - first_at > LINKS_S:  # The slow part is probably the one that they share.
            links[machine.name] = min(links.values(), key=lambda link: link.update_s)
            continue
        with suppress(*FAILURES):
            links[machine.name] = await measure_link(machine.shell, enough)
    return links


async def measure_link(shell: MachineShell, enough: float) -> Link:
    """Measure the round trip and both rates.

    A direction is not measured any further once it has shown `enough` bytes per second.
    """
    async with asyncio.timeout(GIVE_UP_S), shell.start(_ECHO) as process:
        assert process.stdout is not None
        await process.stdout.readuntil(_BEGUN)
        round_trip_s = min([await _transfer(process, "ping", 0) for _ in range(_PINGS)])
        up = await _rate(process, "up", round_trip_s, enough)
        down = await _rate(process, "down", round_trip_s, enough)
    return Link(up, down, round_trip_s)


async def _rate(process: Process, direction: str, round_trip_s: float, enough: float) -> float:
    """Return the best of a few transfers, since TCP's slow start and a busy processor only make them slower."""
    best = 0.0
    count = _FIRST_BYTES
    spent_s = 0.0
    transfer_s = max(_TRANSFER_S, 5 * round_trip_s)
    # On a local network, a slow transfer is more often the work of a busy processor.
    budget_s = 5 * transfer_s if round_trip_s < _NEAR_S else 2 * transfer_s
    for _ in range(_MAX_TRANSFERS):
        seconds = await _transfer(process, direction, count)
        rate = count / max(seconds - round_trip_s, seconds / 2)
        if count > _FIRST_BYTES or seconds > transfer_s:  # A link may let a short burst pass at any rate.
            best = max(best, rate)
        spent_s += seconds
        is_confirmed = count > _FIRST_BYTES or seconds > _VERY_SLOW_S  # One lost packet can spoil the first.
        if best >= enough or (is_confirmed and spent_s > budget_s):
            break
        count = min(_MAX_BYTES, max(2 * _FIRST_BYTES, int(rate * transfer_s)))
    return best


async def _transfer(process: Process, direction: str, count: int) -> float:
    """Return the seconds in which `count` bytes go "up" or "down"."""
    assert process.stdout is not None
    request = f"{direction} {count}\n".encode()
    if direction == "up":
        request += os.urandom(count)
    began = time.monotonic()
    write(process, request)
    filler_bytes = count if direction == "down" else 0
    await process.stdout.readexactly(filler_bytes + 1)  # A newline ends each answer.
    return time.monotonic() - began


async def measure_candidate(machine: Machine, others: Sequence[Machine]) -> Candidate:
    """Find out whether a machine forwards ports, and how fast the others reach it directly."""
    token = secrets.token_hex(8)
    rates: dict[str, float] = {}
    command = machine.installation.command(filler.__name__)
    async with asyncio.timeout(GIVE_UP_S), machine.shell.start(command) as process:
        write(process, json.dumps({"token": token}).encode() + b"\n")
        port = (await read_report(process, "port"))["port"]
        if not await _forwards(machine.shell, port, token):
            return Candidate(machine.name, {}, forwards_ports=False)
        hosts = await addresses_of(machine)
        clients = [asyncio.create_task(_echo(other, hosts, port, token), name="echo filler") for other in others]
        try:
            with suppress(TimeoutError):
                for _ in others:
                    async with asyncio.timeout(PEERS_S):
                        await read_report(process, "measuring")
                    async with asyncio.timeout(PEERS_S + filler.LONGEST_S):
                        report = await read_report(process, "rate")
                    if report["rate"]:
                        rates[report["name"]] = report["rate"]
        finally:
            await end_tasks(*clients)
    return Candidate(machine.name, rates)


async def _forwards(shell: MachineShell, port: int, token: str) -> bool:
    """A server refuses a forward only when something connects through it."""
    local_port = free_port()
    await shell.forward("-L", f"{LOOPBACK}:{local_port}:{LOOPBACK}:{port}")
    reader, writer = await asyncio.open_connection(LOOPBACK, local_port)
    with closing(writer), suppress(ConnectionError):
        writer.write(f"{token} {filler.LAUNCHER}\n".encode())
        return bool(await reader.read(1))
    return False


async def _echo(machine: Machine, hosts: Sequence[str], port: int, token: str) -> None:
    """Bash can open a connection, and a machine may have neither Python nor netcat."""
    script = f"""export HELLO={shlex.quote(f"{token} {machine.name}")}
        for host in {shlex.join(hosts)}; do
            bash -c 'exec 3<>"/dev/tcp/$0/{port}" && echo "$HELLO" >&3 && exec cat <&3 >&3' "$host" &
        done
        wait"""
    with suppress(MachineFailed):
        await machine.shell.run(script)


async def addresses_of(machine: Machine) -> list[str]:
    """Return the addresses at which other machines may reach this one."""
    hosts = dict.fromkeys([await machine.shell.host_name(), *machine.info.addresses])
    return [host for host in hosts if not is_loopback(host)]


def our_addresses_for(machine: Machine) -> list[str]:
    """Return the address of the launching machine that another one sees, or nothing.

    Behind a jump host or NAT, that machine sees somebody else's address, to which no socket here can bind.
    """
    address = machine.info.client
    with suppress(OSError), socket.socket() as probe:
        probe.bind((address, 0))
        if address and not is_loopback(address):
            return [address]
    return []


def is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def free_port() -> int:
    """Return a port of this machine's loopback address that nothing uses at the moment."""
    with socket.socket() as probe:
        probe.bind((LOOPBACK, 0))
        return int(probe.getsockname()[1])
