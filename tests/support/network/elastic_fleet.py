"""A stand-in fleet whose job lasts for as long as a scenario runs beside the launcher, while machines come and go.

The scenario sets the epoch. Each script that reaches its host then saves a checkpoint of two shards.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import typer

from anabranch._util.loops import in_daemon_thread, run_beside
from anabranch.cli.attach import attach
from anabranch.errors import UsageError
from anabranch.hook import marks, timeline
from anabranch.launch.ssh import controller
from anabranch.launch.ssh.host import host_backup, own_hosting
from anabranch.launch.ssh.machines import machine, probe
from anabranch.launch.ssh.machines.remote_process import RemoteProcess
from anabranch.launch.ssh.remote import folder, host_files, view
from tests.support.network.stand_in_fleet import KILLED, Box, Fleet, newest_epoch

SHARDS = ("last/model-00001-of-00002.pt", "last/model-00002-of-00002.pt")
TICK_S = 0.012  # longer than one of the file system's clock
WAIT_S = 60.0


@dataclass
class Script:
    process: RemoteProcess
    host: Path  # the run directory that it has joined
    epoch: int
    status: int | None = None  # with which it is about to exit


def _create_folders(box: Box) -> None:
    """The real script of a connection decides who can read them."""
    subprocess.run(["sh", "-c", probe.script(str(box.path))], check=True, capture_output=True)


class ElasticFleet(Fleet):
    def __init__(self, tmp_path, monkeypatch, names=("gpu1", "gpu2"), *, has_namespaces=True) -> None:
        super().__init__(tmp_path, monkeypatch, names)
        self.epoch = 1
        self.scripts: dict[str, Script] = {}
        self.catching_up: set[str] = set()
        self.drained: list[str] = []
        self._is_over = False
        self._tmp_path = tmp_path
        for box in self.boxes.values():
            _create_folders(box)
        self._set_intervals(TICK_S)
        monkeypatch.setattr(view, "works", lambda *_: has_namespaces)
        monkeypatch.setattr(machine, "ABSENT_S", 5 * TICK_S)
        monkeypatch.setattr(machine, "MAX_ATTEMPT_S", TICK_S)
        monkeypatch.setattr(host_backup, "COPY_INTERVAL_S", TICK_S)
        monkeypatch.setattr(own_hosting, "ASK_OTHERS_S", TICK_S)

    @property
    def record(self):
        return self._controller._record

    def run(self, scenario, *arguments, finishes=True, **options) -> int:
        """Launch, and await `scenario()` once the job trains. The job then `finishes`, or else trains on."""
        run_launcher = controller.Controller.run
        has_played = []

        async def play():
            await self.until(lambda: len(self.scripts) == len(self.record.machines), "all scripts have joined")
            await self.advance()
            await scenario()
            self._is_over = finishes
            has_played.append(True)

        with self._monkeypatch.context() as patch:
            patch.setattr(controller.Controller, "run", lambda one: run_beside(run_launcher(one), play(), "launch"))
            status = self.launch(*arguments, wait_s=WAIT_S, **options)
        assert has_played, self.said
        return status

    async def until(self, condition, what: str) -> None:
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert time.monotonic() < deadline, f"this does not happen: {what}\n{self.said}"
            await asyncio.sleep(TICK_S / 4)

    def epochs_here(self) -> list[int]:
        return [int((self.project / name).read_text()) if (self.project / name).exists() else 0 for name in SHARDS]

    async def advance(self) -> None:
        """Train another epoch, and wait until its checkpoint is here."""
        self.epoch += 1
        await self.until(lambda: set(self.epochs_here()) == {self.epoch}, f"checkpoint {self.epoch} arrives")

    async def await_copy(self) -> None:
        await self.until((self.project / ".anabranch/1/host/copy").exists, "the host's checkpoint is copied")

    async def type_attach(self, **options) -> int:
        """Run `anabranch attach` in a second terminal."""
        return await in_daemon_thread(lambda: self.attach_with(**options))

    def attach_with(self, **options) -> int:
        try:
            attach(**options)
        except UsageError as error:
            self._screen.notify(str(error))
            return 2
        except typer.Exit as ended:
            return ended.exit_code
        return 0

    def rent(self) -> str:
        name = f"gpu{len(self.boxes) + 1}"
        self.boxes[name] = Box(self._tmp_path / name)
        _create_folders(self.boxes[name])
        return name

    async def add(self, **options) -> str:
        name = self.rent()
        assert await self.type_attach(add=name, **options) == 0, self.said
        await self.until(lambda: name in self.scripts, f"{name} joins")
        return name

    async def reconnect(self, failed_attempts: int = 0) -> None:
        """Break all connections, and wait until they are back."""
        machines = [one for one in self._controller._machines.values() if one.shell.is_connected]
        goal = self.stages["connect"] + failed_attempts
        self.is_laptop_away = True
        self.break_connections()
        await self.until(lambda: self.stages["connect"] >= goal, "the launcher keeps trying")
        self.is_laptop_away = False
        await self.until(lambda: all(one.shell.is_connected for one in machines), "the machines are connected")

    def kill_script(self, name: str) -> None:
        self.scripts[name].status = KILLED

    # --- stand-ins ----------------------------------------------------------------------------------------

    async def _status(self, url):
        epoch = newest_epoch(self._host_run, "*.host")
        names = [name for name, script in self.scripts.items() if script.host == self._host_run]
        return {
            "progress": None if self.is_unchanged_loop else epoch / 1000,
            "job": {"step": epoch, "batches": dict.fromkeys(names, 1)} if epoch else None,
            "tokens": epoch,
            "live": len(names),
            "members": [{"name": name, "gone": "", "condition": "training"} for name in names],
        }

    async def _obey(self, url, action, report, *, key, by) -> None:
        if action == "drain":
            if key not in self.scripts:
                raise UsageError("no such member")
            self.drained.append(key)
            self.scripts[key].status = 75

    def _serve_move(self, action, places, workers=(), worker="", **details):
        scripts = {name: self.scripts[name] for name in (*workers, worker) if name in self.scripts}
        if action == "read_marks":
            return sorted(marks.read(places + worker))
        if action == "survey":
            return {name: [script.epoch, True] for name, script in scripts.items() if self.is_unchanged_loop}
        if action == "delete_host":
            shutil.rmtree(Path(places, details["folder"], host_files.run_name(details["launch"])))
        for script in scripts.values():
            if action == "stop":
                script.process.stop()
            else:
                script.host = self._host_run
                self._merge(script.epoch)
        return None

    async def _train(self, process, place: Path, box: Box) -> dict:
        script = Script(process, self._host_run, newest_epoch(self._host_run, "*.host"))
        self.first_epochs.append(script.epoch)
        self._join(place)
        if self.is_unchanged_loop:
            marks.add(str(place), marks.OWN_CHECKPOINTS)
        self.scripts[place.name] = script
        try:
            while not self._is_over:
                await self._step(script, place)
                if process._stopping.is_set():
                    return {"status": -15, "was_stopped": True}
                if script.status is not None:
                    return {"status": script.status}
        finally:
            del self.scripts[place.name]
        marks.add(str(place), marks.TRAINED)
        (place / folder.PROJECT / "model.pt").write_text(str(self.epoch))
        return {"status": 0}

    async def _step(self, script: Script, place: Path) -> None:
        async def tick():
            await asyncio.sleep(TICK_S)
            self._box(place.name)

        is_behind = place.name in self.catching_up
        is_lead = self.is_unchanged_loop and place.name == next(iter(self.scripts))
        for mark, holds in ((marks.CATCHING_UP, is_behind), (marks.DECIDES, is_lead)):
            if holds != (mark in marks.read(str(place))):
                (marks.add if holds else marks.remove)(str(place), mark)
        timeline.add_step(str(place))
        await tick()
        has_host = script.host == self._host_run and not self._programs[str(script.host.parent)].done()
        if is_behind or not has_host or script.epoch == self.epoch:
            return
        script.epoch = self.epoch
        self._merge(script.epoch)
        for path in (place / folder.PROJECT / name for name in SHARDS):
            path.parent.mkdir(exist_ok=True)
            path.write_text(str(script.epoch))
            await tick()
