"""Registration: requests an incarnation and retries until the synchronizer answers. Runs in the I/O thread."""

from __future__ import annotations

import asyncio
import logging
import random
import re
import secrets
import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from anabranch._version import VERSION
from anabranch.errors import LayoutMismatch, MemberRefused, MessageError, UsageError
from anabranch.merge.fragments import Layout
from anabranch.queue.client.url import RELAY_ADDRESS, RunUrl
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.records import RunRecord
from anabranch.spec import ID_PATTERN
from anabranch.workers.member.broadcast import Broadcast
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.log_lines import Waiting

LABEL_LIMIT = 200  # characters, as in the wire format


def default_name(role: str = "worker", digits: int = 6) -> str:
    """Name a member after its machine, which may have several."""
    machine = re.sub(r"[^A-Za-z0-9-]+", "-", socket.gethostname().partition(".")[0]).strip("-")[:32]
    parts = [machine, role if role != "worker" or not machine else "", secrets.token_hex(digits // 2)]
    return "-".join(filter(None, parts))


def name_for(url: RunUrl, requested: str | None, role: str = "worker") -> str:
    """Return the explicit, invited or a generated name. Raises `UsageError` if the first two differ."""
    invited = url.invitation.name if url.invitation is not None else None
    if requested and invited and requested != invited:
        raise UsageError(f"--name {requested!r}: this URL is the invitation of {invited!r}; leave the name out")
    return requested or invited or default_name(role)


async def is_beside(url: RunUrl) -> bool:
    """Whether the server is on this machine: only then can a socket be bound to its address."""
    if not url.hosts:
        return True
    if url.gateway or url.hosts[0][0] == RELAY_ADDRESS:
        return False
    with suppress(OSError):
        family, kind, _, _, address = (
            await asyncio.get_running_loop().getaddrinfo(url.hosts[0][0], 0, type=socket.SOCK_STREAM)
        )[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
        return True
    return False


@dataclass(frozen=True)
class Identity:
    """The name, role and capabilities with which a worker or evaluator registers in a run."""

    name: str
    label: str = ""
    role: Literal["worker", "evaluator"] = "worker"
    device: str = ""
    can_init: bool = True  # whether its model may become version 0
    task: str = ""  # as in `task.name`; "" for a custom loop
    evaluates: bool = False  # whether it can evaluate checkpoints
    quantization: str = ""  # of its frozen weights
    step: int = 0  # of the checkpoint that its model has loaded
    beside: bool = False  # whether it runs on the server's machine

    def __post_init__(self) -> None:
        if not re.fullmatch(ID_PATTERN, self.name) or self.name.startswith(SYNCHRONIZER):
            raise UsageError(
                f"--name {self.name!r}: 1 to 64 of A-Z a-z 0-9 . _ - are allowed, and it must not start with _"
            )
        if len(self.label) > LABEL_LIMIT:
            raise UsageError(f"--label: {len(self.label)} characters, at most {LABEL_LIMIT} are allowed")


log = logging.getLogger("anabranch.worker")

REPEAT_S = 0.25  # the first delay between two attempts
KNOCK_BACKOFF = 1.5  # The delay between knocks grows by this factor, since thousands of members may be waiting.
MAX_KNOCK_INTERVAL_S = 2.0
REFUSED_HEARTBEATS = 6.0  # how long a temporary refusal is retried
FULL_HEARTBEATS = 60.0  # retry interval for a full run; long, because all members read every refusal
JITTER = 0.75, 1.25  # spreads the retries of members that started together


@dataclass(frozen=True)
class AcceptedRegistration:
    """The result of a worker's successful registration in a run. `broadcast` is positioned before the request."""

    number: int
    nonce: bytes
    record: RunRecord
    broadcast: Broadcast


class Registration:
    """A worker's request to join a run, which is repeated until the synchronizer answers."""

    def __init__(
        self,
        connection: RunConnection,
        record: RunRecord,
        identity: Identity,
        layout: Layout,
        waiting: Waiting | None = None,
    ) -> None:
        self._waiting = waiting or Waiting()
        self._connection = connection
        self._record = record
        self._layout = layout
        self._nonce = secrets.token_bytes(16)  # distinguishes processes and incarnations with the same name
        self._request = messages.Register(
            nonce=self._nonce,
            name=identity.name,
            label=identity.label,
            role=identity.role,
            layout_hash=layout.hash,
            can_init=identity.can_init,
            device=identity.device,
            release=VERSION,
            task=identity.task[:LABEL_LIMIT],
            evaluates=identity.evaluates,
            quantization=identity.quantization,
            step=identity.step,
            beside=identity.beside,
        )
        self._broadcast = Broadcast(connection)
        self._heartbeat_s = record.spec.workers.heartbeat_s
        self._knock_at = 0.0
        self._knock_s = REPEAT_S
        self._refused_at: float | None = None
        self._refused_s = 0.0
        self._refused_by: object = None
        self._ask_every = 1.0  # heartbeats

    async def answer(self) -> AcceptedRegistration | messages.Stop:
        """Wait for the synchronizer's answer. Raises `MemberRefused`.

        Temporary refusals are retried: a restarted worker must wait for its old incarnation to expire, and that timer
        runs only under a leader and restarts with each new one. A full run is retried indefinitely.
        """
        await self._broadcast.to_end()
        ask_at = 0.0
        while True:
            if time.monotonic() >= ask_at:
                # Without a leader, the first request stays queued, so repeats would only pile up.
                if ask_at == 0.0 or await self._connection.is_led():
                    await self._connection.post(self._request)
                ask_at = time.monotonic() + self._ask_every * self._heartbeat_s * random.uniform(*JITTER)
            if self._refused_at is None:
                self._waiting.on(f"admission to run {self._connection.keys.run}; its synchronizer may be down")
            for message in await self._ask():
                match message:
                    case messages.Welcome(incarnation=number) if message.nonce == self._nonce:
                        self._waiting.over()
                        log.info(
                            "joined run %s as %s, incarnation %d", self._connection.keys.run, message.name, number
                        )
                        return AcceptedRegistration(number, self._nonce, self._record, self._broadcast)
                    case messages.Stop():  # a stopped run may never answer
                        return message
                    case messages.Closed() if self._ask_every > 1.0:  # a slot may have opened
                        ask_at = time.monotonic()
                    case messages.Refused() if message.nonce == self._nonce:
                        if self._is_final(message, await self._connection.term()):
                            raise await refusal(self._connection, self._layout, message)
                        self._waiting.on(f"{message.reason}. {self._outlook(message)}")

    async def _ask(self) -> list[messages.Message]:
        """Notify the synchronizer of the request, and read the next broadcast entries."""
        connection = self._connection
        now = time.monotonic()
        if now >= self._knock_at:
            await connection.persist(
                lambda: connection.redis.publish(connection.keys.knock, connection.name), "ask to join"
            )
            self._knock_at = now + self._knock_s
            self._knock_s = min(
                KNOCK_BACKOFF * self._knock_s, max(REPEAT_S, min(MAX_KNOCK_INTERVAL_S, self._heartbeat_s))
            )
        entries = await self._broadcast.read(max(1, int((self._knock_at - now) * 1000)), "wait")
        if self._broadcast.cut_off:
            await self._broadcast.to_end()
        return [message for _, message in entries]

    def _outlook(self, message: messages.Refused) -> str:
        if message.is_full:
            return "Joining when a member leaves"
        return f"Retrying for {REFUSED_HEARTBEATS * self._heartbeat_s:.0f} s"

    def _is_final(self, message: messages.Refused, term: object) -> bool:
        now = time.monotonic()
        if message.is_full:
            self._refused_at = now
            self._refused_s = 0.0
            self._ask_every = FULL_HEARTBEATS
            return False
        self._ask_every = 1.0
        if term != self._refused_by:
            self._refused_by = term
            self._refused_s = 0.0
        elif self._refused_at is not None:
            self._refused_s += min(now - self._refused_at, 2 * self._heartbeat_s)
        self._refused_at = now
        return not message.retry or self._refused_s > REFUSED_HEARTBEATS * self._heartbeat_s


async def refusal(connection: RunConnection, layout: Layout, message: messages.Refused) -> MemberRefused:
    """The synchronizer's refusal as an error. If the models differ, it names the first tensor that does."""
    record = None
    with suppress(MessageError):  # the reason is known without it
        record = await connection.read_run()
    if record is not None and record.layout is not None:
        difference = layout.first_difference(record.layout)
        if difference is not None:
            return LayoutMismatch(f"this model differs from the run's: {difference}")
    return MemberRefused(f"run {connection.keys.run!r} refused {connection.name!r}: {message.reason}")
