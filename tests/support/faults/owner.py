"""Drives `up` through a random sequence of owner commands and faults, on a small disk of its own.

`python -m tests.support.faults.owner FOLDER SEED on|suspended` needs a private mount namespace. It prints its steps,
and a line that starts with BROKEN for each confirmation that did not hold.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import redis

from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import Head
from anabranch.queue.protocol.records import RunRecord, read_record
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from tests.support.harness import shipped_spec
from tests.support.up import up
from tests.support.wait import PATIENCE_S, wait_until
from tests.support.zygote import run

KEYS = Keys("run")
COMMANDS = ("invite", "revoke", "set", "checkpoint")
FAULTS = ("stop", "terminate", "kill up", "kill server")
UNKNOWN = object()  # A command failed, so either outcome is allowed.


class Owner:
    """Keeps track of everything that commands have confirmed."""

    def __init__(self, root: Path, seed: int, *, suspended: bool) -> None:
        self.root, self.folder, self.filler = root, root / "disk/run", root / "disk/filler"
        self.random, self.suspended, self.numbers = random.Random(seed), suspended, itertools.count(1)
        self.stack, self.broken = ExitStack(), 0
        self.guests: dict[str, str] = {}  # URLs by name
        self.former: list[str] = []
        self.shared: Any = None
        self.patience: Any = UNKNOWN
        self.tokens = 0

    def expect(self, holds: object, what: str) -> None:
        if not holds:
            self.broken += 1
            report(f"BROKEN: {what}")

    def ask(self, *command: str) -> Any:
        with redis.Redis.from_url(self.url.server, retry=None) as client:
            return client.execute_command(*command)

    def merged(self) -> int:
        with suppress(redis.RedisError):
            if head := self.ask("HGET", KEYS.state, "head"):
                return read_record(Head, head, "run").tokens
        return 0

    def led_on(self) -> str | None:
        """Return the id of the server instance, once a synchronizer has loaded the run from it."""
        with suppress(redis.RedisError):
            if (instance := self.ask("INFO", "server")["run_id"]).encode() == self.ask("HGET", KEYS.state, "server"):
                return instance
        return None

    def saved(self) -> int:
        manifests = self.folder.glob("checkpoints/0*/manifest.json")
        return max((json.loads(file.read_text())["tokens"] for file in manifests), default=0)

    def logged(self, words: str) -> int:
        return self.running.log.read_text().count(words)

    async def cli(self, verb: str, *words: str) -> str | None:
        """Run a command, and return its output if it reports success."""
        command = [sys.executable, "-m", "anabranch", verb, str(self.folder), *words]
        done = await asyncio.to_thread(run, command, timeout=PATIENCE_S, text=True)
        report(f"  {verb} {' '.join(words)}: status {done.returncode}")
        self.expect(done.returncode == 0 or self.filler.exists(), f"{verb} failed without a fault: {done.stderr}")
        self.expect("Traceback" not in done.stderr, done.stderr)
        return done.stdout if done.returncode == 0 else None

    async def start(self, *arguments: str) -> None:
        self.running = await asyncio.to_thread(self.stack.enter_context, up(self.folder, *arguments))
        self.url = RunUrl.parse(self.running.url)
        await wait_until(self.led_on, "the run is loaded")

    async def fill(self) -> None:
        def full() -> bool:
            with self.filler.open("ab", buffering=0) as file, suppress(OSError):
                while True:
                    file.write(bytes(4096))
            return self.suspended or self.ask("INFO", "persistence")["aof_last_write_status"] != "ok"

        await wait_until(full, "the server notices the full disk", poll_s=0.05)

    async def command(self, name: str) -> None:
        number = next(self.numbers)
        if name == "invite" or (name == "revoke" and not self.guests):
            guest = self.random.choice(["ada", "bo", f"guest-{number}"])
            old = self.guests.pop(guest, None)
            if printed := await self.cli("invite", "--name", guest):
                self.guests[guest] = re.findall(r"='([^'?]+)", printed)[0]
                self.former += [old] if old else []
        elif name == "revoke":
            old = self.guests.pop(guest := self.random.choice(sorted(self.guests)))
            self.former += [old] if await self.cli("revoke", guest) else []
        elif name == "share":
            (self.root / "data.txt").write_text(f"edition {number}")
            done = await self.cli("share", "--data", str(self.root / "data.txt"))
            self.shared = self.ask("GET", KEYS.data_manifest) if done else UNKNOWN
        elif name == "withdraw":
            self.shared = None if await self.cli("share", "--stop") else UNKNOWN
        elif name == "set":
            self.patience = number if await self.cli("set", f"evaluation.patience={number}") else UNKNOWN
        elif (tokens := self.merged()) and await self.cli("checkpoint"):
            self.expect(self.saved() >= tokens, "`checkpoint` succeeded without writing one")

    async def fault(self, name: str) -> None:
        """Cause a fault, let `up` react to it, free the disk, and bring the run back."""
        child, holding, instance = self.running.child, self.logged("keeps running"), self.led_on()
        if self.suspended or not self.filler.exists():  # A full append-only file lacks its last entry.
            self.tokens = max(self.tokens, self.merged())
        if name == "stop" and not self.suspended and self.filler.exists():
            self.expect(await self.cli("stop") is None, "`stop` succeeded on a server that refuses writes")
            name = "terminate"
        if name == "stop" and await self.cli("stop"):
            self.expect(self.saved() >= self.tokens, "`stop` succeeded without a final checkpoint")
        elif name == "kill server":
            os.kill(self.ask("INFO", "server")["process_id"], signal.SIGKILL)
        elif name != "stop":
            child.send_signal(signal.SIGTERM if name == "terminate" else signal.SIGKILL)

        def settled() -> bool:
            return child.poll() is not None or self.led_on() not in (None, instance)

        await wait_until(lambda: settled() or self.logged("keeps running") > holding, "`up` reacts", poll_s=0.05)
        if child.poll() == 0 and (self.suspended or name == "stop"):
            self.expect(self.saved() >= self.tokens, "`up` exited with status 0, but the model is not on disk")
        self.filler.unlink(missing_ok=True)
        await wait_until(settled, "`up` uses the free space", poll_s=0.05)
        report(f"  {name}: status of up {child.poll()}")

    def verify(self) -> None:
        self.expect(self.merged() >= self.tokens, f"{self.merged():,} of {self.tokens:,} tokens are left")
        self.expect(all(map(logs_in, self.guests.values())), "an invitation is lost")
        self.expect(not any(map(logs_in, self.former)), "a revoked or replaced invitation is back")
        self.expect(self.shared in (UNKNOWN, self.ask("GET", KEYS.data_manifest)), "the shared data has reverted")
        patience = RunRecord.unpack(self.ask("GET", KEYS.spec)).spec.evaluation.patience
        self.expect(self.patience in (UNKNOWN, patience), "a setting has reverted")
        self.tokens, self.former = self.merged(), [url for url in self.former if not logs_in(url)]

    async def round(self, fault: str, *, full: bool) -> None:
        report(f"{fault}{' on a full disk' * full}")
        worker = SyntheticWorker(self.url, f"w{next(self.numbers)}", Pace(step_s=0.02))
        training = asyncio.create_task(worker.run())
        try:
            await wait_until(lambda: self.ask("INFO")["aof_enabled"] != self.suspended, "the mode is reached")
            before = self.merged()
            await wait_until(lambda: self.merged() > before, "the run merges")
            if full:
                await self.command("invite")
                await self.fill()
            change = "share" if self.shared is None else self.random.choice(["share", "withdraw"])
            for name in self.random.sample([*self.random.sample(COMMANDS, 2), change], 3):
                await self.command(name)
            await self.fault(fault)
        finally:
            training.cancel()
            await asyncio.gather(training, return_exceptions=True)
        if self.running.child.poll() is not None:
            await self.start()
        self.verify()


def report(line: str) -> None:
    print(line, flush=True)  # noqa: T201


def logs_in(url: str) -> bool:
    with suppress(redis.AuthenticationError), redis.Redis.from_url(url, protocol=2, retry=None) as client:
        return bool(client.time())
    return False


async def drive(owner: Owner) -> None:
    spec = owner.root / "run.toml"
    spec.write_text(shipped_spec("run", leader={"lease_s": 1.0}).to_toml())
    await owner.start(f"--spec={spec}", "--drain-s=1", *(["--write-budget-gb=0.001"] if owner.suspended else []))
    rounds = list(itertools.product(FAULTS, (False, True)))
    for fault, full in owner.random.sample(rounds, len(rounds)):
        await owner.round(fault, full=full)
    owner.expect(await asyncio.to_thread(owner.running.end) == 0, "the last exit failed")


def main(folder: str, seed: str, mode: str) -> int:
    owner = Owner(Path(folder), int(seed), suspended=mode == "suspended")
    owner.folder.parent.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", owner.folder.parent], check=True)
    (owner.folder.parent / "up.log").symlink_to(owner.root / "up.log")  # The log must not be on the full disk.
    with owner.stack:
        owner.stack.callback(owner.filler.unlink, missing_ok=True)
        asyncio.run(drive(owner))
    return int(owner.broken > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
