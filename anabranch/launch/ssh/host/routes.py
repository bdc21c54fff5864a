"""Measures the routes of a launch, and finds the place for its host.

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
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.host.run_setup.run_directory import LOOPBACK
from anabranch.launch.ssh.host import placement
from anabranch.launch.ssh.host.placement import Candidate, HostPlacement, Link
from anabranch.launch.ssh.machines.machine import Machine, write
from anabranch.launch.ssh.machines.machine_setup import MachineSetup
from anabranch.launch.ssh.remote import filler

LATE_S = 1.0  # for the other machines to answer, after the first
SLOW_LATE_S = 5.0  # likewise if the links are slow, so that the answer matters
LINKS_S = 3.0  # after which no further link is measured
READY_S = 3.0  # for another machine to become ready, if the first is no good host
PEERS_S = 1.5  # for the next machine to reach a candidate
GIVE_UP_S = 15.0  # for one measurement

_PINGS = 3
_FIRST_BYTES = 1 << 17
_MOST_BYTES = 1 << 20  # of one transfer
_TRANSFERS = 4  # in each direction, at most
_TRANSFER_S = 0.25  # A transfer of this length shows the link's rate.
_VERY_SLOW_S = 1.5
_NEAR_S = 0.005
_LOOK_S = 0.02
_BEGUN = b"anabranch: measuring\n"
# Random filler cannot be compressed. The launcher awaits each answer, so `head` never reads the next request.
_ECHO = f"""echo '{_BEGUN.decode().strip()}'
while read -r way count; do
    case $way in up) head -c "$count" >/dev/null ;; down) head -c "$count" /dev/urandom ;; esac
    echo
done"""
_FAILURES = (MachineFailed, TimeoutError, OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError)

#: Starts a machine's installation, or waits for it, in a task that outlives the measurement.
Prepare = Callable[[MachineSetup], asyncio.Task[bool]]


async def choose(sites: Mapping[str, MachineSetup], prepare: Prepare, measured: asyncio.Event) -> HostPlacement:
    """`measured` is set once the machines that have answered so far are measured."""
    links = await _measure_links(list(sites.values()), measured)
    measured.set()
    checked = [site for site in sites.values() if site.connections and not _is_busy(site)]
    workers = [site for site in checked if site.survey.has_gpu] or checked
    links = {site.name: links[site.name] for site in workers if site.name in links}
    if placement.is_fast(links):
        return placement.decide(links, [])
    trains_here = any(site.machine.is_local for site in workers)
    waiting = {prepare(sites[name]): sites[name] for name in links}
    candidates: list[Candidate] = []
    give_up_at = math.inf
    while waiting and time.monotonic() < give_up_at:
        await asyncio.sleep(_LOOK_S)
        task = next((task for task in waiting if task.done()), None)
        if task is None:
            continue
        site = waiting.pop(task)
        if task.result():
            give_up_at = min(give_up_at, time.monotonic() + READY_S)
            with suppress(*_FAILURES):
                candidates.append(await measure_candidate(site, [sites[one] for one in links if one != site.name]))
            if placement.decide(links, candidates, trains_here=trains_here).machine:
                break
    return placement.decide(links, candidates, trains_here=trains_here)


def _is_busy(site: MachineSetup) -> bool:
    """Such a machine gets no worker, and should get no installation either."""
    return bool(site.survey.gpus) and not site.survey.free_gpus


async def _measure_links(sites: Sequence[MachineSetup], measured: asyncio.Event) -> dict[str, Link]:
    """Measure one machine at a time, because they share this machine's link."""
    links: dict[str, Link] = {}
    waiting = [site for site in sites if not site.machine.is_local]
    enough = 2 * len(waiting) * placement.ENOUGH_BYTES_PER_S
    while waiting and not any(site.connections for site in sites):  # noqa: ASYNC110
        await asyncio.sleep(_LOOK_S)
    first_at = time.monotonic()
    while waiting:
        site = next((site for site in waiting if site.connections), None)
        if site is None:
            if links:
                measured.set()
            if time.monotonic() - first_at > (LATE_S if placement.is_fast(links) else SLOW_LATE_S):
                break
            await asyncio.sleep(_LOOK_S)
            continue
        waiting.remove(site)
        if links and time.monotonic() - first_at > LINKS_S:  # The slow part is probably the one that they share.
            links[site.name] = min(links.values(), key=lambda link: link.update_s)
            continue
        with suppress(*_FAILURES):
            links[site.name] = await measure_link(site.machine, enough)
    return links


async def measure_link(machine: Machine, enough: float) -> Link:
    """A direction is not measured any further once it has shown `enough` bytes per second."""
    async with asyncio.timeout(GIVE_UP_S), machine.start(_ECHO) as process:
        assert process.stdout is not None
        await process.stdout.readuntil(_BEGUN)
        round_trip_s = min([await _transfer(process, "ping", 0) for _ in range(_PINGS)])
        up = await _rate(process, "up", round_trip_s, enough)
        down = await _rate(process, "down", round_trip_s, enough)
    return Link(up, down, round_trip_s)


async def _rate(process: Process, way: str, round_trip_s: float, enough: float) -> float:
    """Return the best of a few transfers, since TCP's slow start and a busy processor only make them slower."""
    best = 0.0
    count = _FIRST_BYTES
    spent_s = 0.0
    transfer_s = max(_TRANSFER_S, 5 * round_trip_s)
    # On a local network, a slow transfer is more often the work of a busy processor.
    budget_s = 5 * transfer_s if round_trip_s < _NEAR_S else 2 * transfer_s
    for _ in range(_TRANSFERS):
        seconds = await _transfer(process, way, count)
        rate = count / max(seconds - round_trip_s, seconds / 2)
        if count > _FIRST_BYTES or seconds > transfer_s:  # A link may let a short burst pass at any rate.
            best = max(best, rate)
        spent_s += seconds
        is_confirmed = count > _FIRST_BYTES or seconds > _VERY_SLOW_S  # One lost packet can spoil the first.
        if best >= enough or (is_confirmed and spent_s > budget_s):
            break
        count = min(_MOST_BYTES, max(2 * _FIRST_BYTES, int(rate * transfer_s)))
    return best


async def _transfer(process: Process, way: str, count: int) -> float:
    assert process.stdout is not None
    request = f"{way} {count}\n".encode()
    if way == "up":
        request += os.urandom(count)
    began = time.monotonic()
    write(process, request)
    await process.stdout.readexactly(count + 1 if way == "down" else 1)
    return time.monotonic() - began


async def measure_candidate(site: MachineSetup, others: Sequence[MachineSetup]) -> Candidate:
    token = secrets.token_hex(8)
    rates: dict[str, float] = {}
    command = site.installation.command(filler.__name__)
    async with asyncio.timeout(GIVE_UP_S), site.machine.start(command) as process:
        write(process, json.dumps({"token": token}).encode() + b"\n")
        port = (await read_news(process, "port"))["port"]
        if not await _forwards(site.machine, port, token):
            return Candidate(site.name, {}, forwards_ports=False)
        hosts = await addresses_of(site)
        clients = [asyncio.create_task(_echo(one, hosts, port, token), name="echo filler") for one in others]
        try:
            with suppress(TimeoutError):
                for _ in others:
                    news = await asyncio.wait_for(read_news(process, "rate"), PEERS_S + filler.MOST_S)
                    if news["rate"]:
                        rates[news["name"]] = news["rate"]
        finally:
            await end_tasks(*clients)
    return Candidate(site.name, rates)


async def _forwards(machine: Machine, port: int, token: str) -> bool:
    """A server refuses a forward only when something connects through it."""
    here = free_port()
    await machine.forward("-L", f"{LOOPBACK}:{here}:{LOOPBACK}:{port}")
    reader, writer = await asyncio.open_connection(LOOPBACK, here)
    with closing(writer), suppress(ConnectionError):
        writer.write(f"{token} {filler.LAUNCHER}\n".encode())
        return bool(await reader.read(1))
    return False


async def _echo(site: MachineSetup, hosts: Sequence[str], port: int, token: str) -> None:
    """Bash can open a connection, and a machine may have neither Python nor netcat."""
    script = f"""export HELLO={shlex.quote(f"{token} {site.name}")}
        for host in {shlex.join(hosts)}; do
            bash -c 'exec 3<>"/dev/tcp/$0/{port}" && echo "$HELLO" >&3 && exec cat <&3 >&3' "$host" &
        done
        wait"""
    with suppress(MachineFailed):
        await site.machine.run(script)


async def read_news(process: Process, key: str) -> dict[str, Any]:
    """Return a remote program's next line of JSON with this key. A login script may print other lines."""
    assert process.stdout is not None
    while line := await process.stdout.readline():
        with suppress(ValueError, TypeError):
            news = dict(json.loads(line))
            if key in news:
                return news
    raise ConnectionLost("the connection has ended")


async def addresses_of(site: MachineSetup) -> list[str]:
    """Return the addresses at which other machines may reach this one."""
    hosts = dict.fromkeys([await site.machine.host_name(), *site.survey.addresses])
    return [host for host in hosts if not is_loopback(host)]


def is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind((LOOPBACK, 0))
        return int(probe.getsockname()[1])
