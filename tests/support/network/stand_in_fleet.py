"""Runs the real launcher of `launch --on` in this process, against stand-ins for SSH, the scripts and the host.

Each machine is a folder. The programs of `launch/ssh/remote/` that prepare and list a worker's folder are the real
ones. A stand-in script saves `last.pt` after each epoch, and `model.pt` at its end. Each such file, and the host's
checkpoint, contains only the number of its epoch.

Whenever the launcher reaches one of `STAGES`, the fleet calls `on_stage`, which may inject a fault.
"""

# The stand-ins use small local files instead of a network.
# ruff: noqa: ASYNC240

from __future__ import annotations

import asyncio
import errno
import io
import json
import math
import os
import shutil
import time
from collections import Counter
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

from anabranch.errors import AnabranchError, ConnectionLost, MachineFailed
from anabranch.hook import earlier_files, late_url, marks
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh import controller, preparation, recovery, release, removal, summary
from anabranch.launch.ssh.connection.address import LOCAL
from anabranch.launch.ssh.context import opened
from anabranch.launch.ssh.display.activity import MachineActivity
from anabranch.launch.ssh.host import host_backup, host_copy, host_process, own_hosting, relocation, routes, survivors
from anabranch.launch.ssh.inputs import distribution, proposal, transfers, watcher
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.machines import machine as machine_module
from anabranch.launch.ssh.machines import occupation, probe, remote_process
from anabranch.launch.ssh.machines.environment import Installation
from anabranch.launch.ssh.machines.remote_process import ProcessExit, RemoteProcess
from anabranch.launch.ssh.outputs import collection, mirror, results, retrieval
from anabranch.launch.ssh.packaging import local_environment
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.remote import (
    deletion,
    finished_files,
    folder,
    host_files,
    inventory,
    keeper,
    moving_scripts,
    placing,
    relay,
    restart,
    sought,
    store,
    view,
    written_files,
)
from anabranch.launch.ssh.workers import job_watcher, pool, worker, worker_route
from anabranch.queue.client.url import RunUrl
from tests.support.local_environments import environment

STAGES = (
    *("connect", "send", "pull", "place", "start", "epoch", "check", "survey", "mirror", "trained", "exit"),
    *("inventory", "fetch", "deliver", "host copy"),
)
EPOCHS = 4
AT_END = "give the machine back"
KILLED = -9

_TICK_S = 0.002
#: Checkpoints are dated so far apart, because the launcher takes files of nearly the same age for the same save.
_EPOCH_S = 6 * retrieval.SAME_SAVE_S
_URL = RunUrl.parse("redis://127.0.0.1:1/0?run=launch")


def newest_epoch(root: Path, *patterns: str) -> int:
    """Return the latest epoch of which a complete checkpoint lies below a folder, or 0."""
    texts = [path.read_text() for pattern in patterns or ("*.pt",) for path in root.rglob(pattern)]
    return max((int(text) for text in texts if text.isdecimal()), default=0)


class Box:
    """A machine."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.is_up = True
        self.accepts_logins = True
        self.used_mib = 0  # of its GPU, by another program
        self.is_full = False
        self.has_other_launch = False
        self.reaches_others = True
        path.mkdir(exist_ok=True)

    def files_with(self, text: str) -> list[Path]:
        return [path for path in self.path.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]

    def holds(self, text: str) -> bool:
        return bool(self.files_with(text))

    def wipe(self) -> None:
        shutil.rmtree(self.path)
        self.path.mkdir()


class Screen:
    def __init__(self) -> None:
        self.started_at = time.monotonic()
        self.lines = []
        self.notify = self.lines.append
        self.output = self.lines.append

    def progress(self, *_):
        pass

    machines = end_progress = progress


class Fleet:
    """A project, its machines, and the commands that a user types."""

    def __init__(self, tmp_path: Path, monkeypatch, names=("gpu1", "gpu2")) -> None:
        self.project = tmp_path / "project"
        self.project.mkdir()
        (self.project / "train.py").write_text("pass")
        self.boxes = {name: Box(tmp_path / name) for name in names}
        self.is_unchanged_loop = False  # The script is an unchanged loop, which resumes from `last.pt`.
        self.fails_after_training = False
        self.fails_now = False
        self.slow_spares = []  # These download until they are stopped.
        self.stopped_spares = []  # the sign that each has got
        self.outside = None  # a folder of the machines to which the script also saves
        self.is_laptop_away = False
        self.is_laptop_full = False
        self.may_host_listen = lambda: True
        self.host_saves_s = 0.0  # once it was asked to end
        self.waits_for_machines = False  # A lost one never answers, and never refuses either.
        self.on_stage = lambda stage: None
        self.before_deleting = lambda path: None  # gets each folder of a machine that is about to lose its files
        self.before_training = lambda place: None  # gets a worker's own folder, and may return an exit status
        self.waits_for_mirror = False  # Each epoch lasts until its checkpoint is here.
        self.has_mirrored_enough = lambda: True  # a further condition for that
        self.uploaded_bytes = 0
        self.was_host_killed = False
        self.stages = Counter()
        self.ended = []  # the machines on which the command of --at-end has run
        self.first_epochs = []  # of each script that has started

        self._monkeypatch = monkeypatch
        self._screen = Screen()
        self._laptop = Box(tmp_path / "laptop")
        self._is_dead = False
        self._controller = None
        self._host_run = None
        self._programs = {}  # the task of each keeper, by its folder
        self._members = []
        self._awaited_urls = set()  # the scripts that would send them
        monkeypatch.chdir(self.project)
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
        self._replace_the_outside_world(monkeypatch)
        self._replace_the_transfers(monkeypatch)
        self._watch_this_disk(monkeypatch)
        self._hurry(monkeypatch)

    @property
    def said(self) -> str:
        """The output of the latest command."""
        return "\n".join(self._screen.lines)

    # --- the user's commands ------------------------------------------------------------------------------

    def launch(self, *arguments: str, on=None, trust=False, sent=(), ignored=(), **options) -> int:
        def run(screen):
            asyncio.run(recovery.before_next_launch(self.project, screen))
            machines = {name: name for name in on or self.boxes}
            plan = LaunchRecord(command=["python", "train.py", *arguments], machines=machines, **options)
            plan.python = "python"
            plan.wait_s = options.get("wait_s", 0.0)
            plan.remote_dir = "~"
            inputs = proposal.propose(
                ProjectFolders(self.project), plan.command, machines, sent=sent, ignored=ignored
            )
            if trust:
                inputs.approve()
            launch_folder = preparation.begin(
                self.project, plan, screen.notify, sent=sent, ignored=ignored, inputs=inputs
            )
            with opened(launch_folder, screen) as launch:
                self._controller = controller.Controller(launch, attaches=False, request=None)
                return asyncio.run(self._controller.run())

        return self._command(run)

    def attach(self) -> int | None:
        """Return None if no launch has left anything."""
        active = [one for one in LaunchFolder.all_in(self.project) if one.record().holdings]
        if not active:
            return None
        assert active[0].lock()
        return self._command(lambda screen: asyncio.run(recovery.attach(active[0], screen, stops=False)))

    def _command(self, run) -> int:
        screen = self._screen = Screen()
        try:
            return run(screen)
        except asyncio.CancelledError:
            assert self._is_dead
            return KILLED
        except AnabranchError as error:
            screen.notify(str(error))
            return 2
        finally:
            self._is_dead = False
            self._controller = None
            for launch_folder in self._locked:
                launch_folder.unlock()

    # --- faults -------------------------------------------------------------------------------------------

    def kill_launcher(self) -> None:
        self._is_dead = True
        for task in asyncio.all_tasks():
            task.cancel()
        raise asyncio.CancelledError

    def press_ctrl_c(self) -> None:
        if self._controller is not None:
            self._controller.interrupt("SIGINT")

    def break_connections(self) -> None:
        for machine in self._controller._machines.values():
            machine.shell.has_connected = False

    def _reach(self, stage: str) -> None:
        self._check_alive()
        self.stages[stage] += 1
        self.on_stage(stage)

    def _check_alive(self) -> None:
        """The `finally` blocks of a killed launcher still run here, but must have no effect."""
        if self._is_dead:
            raise asyncio.CancelledError

    def _box(self, address: str) -> Box:
        self._check_alive()
        box = self._laptop if address == LOCAL else self.boxes[address]
        if not box.is_up:
            raise ConnectionLost("it is unreachable")
        return box

    # --- stand-ins ----------------------------------------------------------------------------------------

    def _replace_the_outside_world(self, monkeypatch) -> None:
        fleet = self

        class Shell:
            def __init__(self, address, socket):
                self.name = address
                self.is_local = address == LOCAL
                self.has_connected = self.is_local

            @property
            def is_connected(self):
                return self.has_connected and (self.is_local or fleet.boxes[self.name].is_up)

            def check(self):
                if not self.is_connected:
                    raise ConnectionLost("the connection has ended")

            async def run(self, script, data=None, on_error_line=None):
                self.check()
                return fleet._run_script(self.name, script, data)

            async def fetch(self, source, target, names, similar):
                await fleet._fetch(self.name, Path(source), target, names)

        async def connect(machine):
            self._reach("connect")
            await asyncio.sleep(math.inf if self.waits_for_machines and machine.connection_count else 0)
            try:
                box = self._box(machine.address)
            finally:
                machine.shell.has_connected = False
            if self.is_laptop_away or not box.accepts_logins:
                raise ConnectionLost("it is unreachable")
            said = f"@folder {box.path}\n@system L\n@connection \n@addresses \n@visible all\n@gpu 0, 580\n"
            needs_room = machine.needs_room and not machine.connection_count
            machine.info = probe.read(f"{said}@free {0 if box.is_full else 10**9}\n", needs_room=needs_room)
            machine.shell.has_connected = True
            machine.connection_count += 1

        async def install(machine):
            machine.installation = Installation("python")

        async def check_gpu(machine):
            machine.gpu_problems = {}

        async def has_folder(machine, name):
            await machine.ensure_ready(installs=False)
            self._box(machine.address)
            return Path(machine.worker_path(name)).is_dir()

        async def read_occupation(machine, paths):
            box = self._box(machine.address)
            expanded = {path: Path(path.replace("~", str(box.path), 1)) for path in paths}
            existing = [path for path, full in expanded.items() if full.is_relative_to(box.path) and full.exists()]
            return occupation.Occupation(existing, box.has_other_launch, busy_gpus=[])

        async def run_process(process, place, start):
            """A program outlives the connection by which it was started."""
            process._machine.shell.check()
            is_host = Path(place).name.startswith(("host", "the-host"))
            if start is not None or place not in self._programs or self._programs[place].done():
                run = self._run_host if is_host else self._run_worker
                self._programs[place] = asyncio.create_task(run(process, Path(place), start))
                self._programs[place].add_done_callback(lambda task: task.cancelled() or task.exception())
                await asyncio.sleep(0)
            program = self._programs[place]
            try:
                while not program.done():
                    process._machine.shell.check()
                    process.running.set()
                    await asyncio.wait([program], timeout=_TICK_S)
                return program.result()
            finally:
                process.running.clear()

        async def find_addresses(host):
            await host._process.running.wait()
            while not self.may_host_listen():  # noqa: ASYNC110
                await asyncio.sleep(_TICK_S)
            host.own_url = host.local_url = _URL
            host._has_addresses = True

        async def direct_url(hosting, host, machine, url):
            return url

        async def statuses(url):
            while True:
                yield await self._status(url)

        async def import_operate():
            return SimpleNamespace(status=self._status, statuses=statuses, obeyed=self._obey, STALL=(OSError,))

        async def nothing(*_, **__):
            pass

        async def upload_copy(copy, machine, run):
            self._box(machine.address)
            shutil.copytree(copy._link, run, dirs_exist_ok=True)

        async def first(machines):
            return machines[0]

        def pack(archive):
            archive.touch()
            return "release"

        monkeypatch.setattr(machine_module, "MachineShell", Shell)
        monkeypatch.setattr(machine_module.Machine, "_connect", connect)
        monkeypatch.setattr(machine_module.Machine, "_install", install)
        monkeypatch.setattr(machine_module.Machine, "check_gpu", check_gpu)
        monkeypatch.setattr(Installation, "command", lambda _, module: module)
        monkeypatch.setattr(MachineActivity, "transferring", lambda *_: _NoDisplay())
        monkeypatch.setattr(collection, "has_folder", has_folder)
        monkeypatch.setattr(occupation, "read", read_occupation)
        monkeypatch.setattr(RemoteProcess, "run", run_process)
        monkeypatch.setattr(host_process.HostProcess, "_find_addresses", find_addresses)
        monkeypatch.setattr(own_hosting.OwnHosting, "_direct_url_to", direct_url)
        monkeypatch.setattr(host_copy.HostCopy, "_copy", lambda *arguments: self._copy_host(*arguments))
        monkeypatch.setattr(host_copy.HostCopy, "upload", upload_copy)
        monkeypatch.setattr(routes, "best_reached", first)
        monkeypatch.setattr(host_process, "import_operate", import_operate)
        monkeypatch.setattr(job_watcher, "import_operate", import_operate)
        monkeypatch.setattr(controller, "announce", nothing)
        monkeypatch.setattr(controller, "announce_ending", nothing)
        monkeypatch.setattr(summary, "read_figures", nothing)
        monkeypatch.setattr(folder.overlay, "create", lambda *_: None)
        monkeypatch.setattr(folder, "end_previous", lambda _: None)
        monkeypatch.setattr(keeper, "end_previous", lambda _: None)
        monkeypatch.setattr(local_environment, "find", lambda *_: environment())
        monkeypatch.setattr(release, "pack", pack)
        monkeypatch.setattr(release, "digest", lambda: "release")

    def _replace_the_transfers(self, monkeypatch) -> None:
        async def reach(stage, machine):
            self._reach(stage)
            await asyncio.sleep(_TICK_S)
            if self._box(machine.address).is_full and stage != "mirror":
                raise MachineFailed("its disk is full", is_disk_full=True)

        async def upload(machine, stream, on_progress):
            data = b"".join(stream)
            try:
                await reach("send", machine)
            except ConnectionLost:
                data = data[: len(data) * 3 // 4]
                raise
            finally:
                self.uploaded_bytes += len(data)
                with suppress(EOFError, ValueError):
                    store.receive(machine.store, io.BytesIO(data), on_progress)

        @asynccontextmanager
        async def serving(machine, place):
            self._box(machine.address)
            yield {"hosts": [machine.address], "port": 1, "certificate": "", "store": machine.store}

        async def pull(machine, server, keys, on_progress):
            await reach("pull", machine)
            sources = {key: Path(store.Store(server["store"]).path_of(key)) for key in keys}
            present = [key for key in keys if self.boxes[server["host"]].is_up and sources[key].exists()]
            for key in present:
                target = Path(store.Store(machine.store).path_of(key))
                target.parent.mkdir(exist_ok=True)
                shutil.copy2(sources[key], target)
            return sorted(set(keys) - set(present))

        @asynccontextmanager
        async def opened_group(worker, request):
            async def read(count):
                await reach("mirror", worker.machine)
                if self.is_laptop_full:
                    raise OSError(errno.ENOSPC, "No space left on device")
                return transfer.read(count)

            with ExitStack() as stack:
                transfer = finished_files.Transfer(worker.machine.worker_path(worker.name), stack)
                yield transfer.pack(**request), read

        monkeypatch.setattr(transfers, "upload", upload)
        monkeypatch.setattr(transfers, "serving", serving)
        monkeypatch.setattr(transfers, "pull", pull)
        monkeypatch.setattr(mirror, "_opened_group", opened_group)
        monkeypatch.setattr(written_files, "_open_for_writing", set)
        monkeypatch.setattr(finished_files, "STEP_WAIT_S", 0.0)
        monkeypatch.setattr(distribution, "MIN_SHARED_BYTES", 0)
        monkeypatch.setattr(view, "works", lambda *_: True)
        monkeypatch.setattr(placing, "has_own", lambda _: False)

    def watch_closely(self) -> None:
        """Let the launcher check and mirror during a job, which is otherwise over before it first does."""
        self.waits_for_mirror = True
        self._set_intervals(_TICK_S)

    def _set_intervals(self, seconds: float) -> None:
        for module in (mirror, watcher):
            self._monkeypatch.setattr(module, "MIN_INTERVAL_S", seconds)
            self._monkeypatch.setattr(module, "MAX_INTERVAL_S", seconds)

    def _watch_this_disk(self, monkeypatch) -> None:
        self._locked = []
        write_bytes = RunDirectory.write_bytes
        remove = LaunchFolder.remove
        lock = LaunchFolder.lock
        are_equal = results.are_equal
        clean = folder._clean

        def write_unless_dead(directory, name, data):
            self._check_alive()
            if self.is_laptop_full and directory.path.is_relative_to(self.project):
                raise directory._unusable(OSError(errno.ENOSPC, "No space left on device"))
            write_bytes(directory, name, data)

        def remove_unless_dead(launch_folder, *names):
            self._check_alive()
            remove(launch_folder, *names)

        def note_lock(launch_folder):
            self._locked.append(launch_folder)
            return lock(launch_folder)

        def deliver_one(source, target):
            self._reach("deliver")
            return are_equal(source, target)

        def note_cleaning(layout, *arguments):
            self.before_deleting(Path(layout.tree))
            clean(layout, *arguments)

        monkeypatch.setattr(RunDirectory, "write_bytes", write_unless_dead)
        monkeypatch.setattr(LaunchFolder, "remove", remove_unless_dead)
        monkeypatch.setattr(LaunchFolder, "lock", note_lock)
        monkeypatch.setattr(results, "are_equal", deliver_one)
        monkeypatch.setattr(folder, "_clean", note_cleaning)
        monkeypatch.setattr("os.fsync", lambda _: None)

    def _hurry(self, monkeypatch) -> None:
        self._set_intervals(math.inf)
        for module in (controller, pool, job_watcher, distribution, worker_route, removal):
            monkeypatch.setattr(module, "POLL_INTERVAL_S", _TICK_S / 2)
        for module in (
            worker,
            worker_route,
            retrieval,
            remote_process,
            own_hosting,
            host_backup,
            relocation,
            survivors,
        ):
            monkeypatch.setattr(module, "SETTLE_S", _TICK_S)
        for name in ("FIRST_RETRY_S", "MAX_RETRY_S"):
            monkeypatch.setattr(machine_module, name, _TICK_S)
        monkeypatch.setattr(own_hosting, "_POLL_INTERVAL_S", _TICK_S / 2)
        monkeypatch.setattr(own_hosting, "OTHER_MACHINE_S", 10 * _TICK_S)
        monkeypatch.setattr(host_backup, "_RESTORE_POLL_INTERVAL_S", _TICK_S)
        monkeypatch.setattr(host_backup, "EARLY_PAUSES_S", (_TICK_S,))

    def _run_script(self, address: str, script: str, data: bytes | None) -> str:
        box = self._box(address)
        module, _, action = script.partition(" ")
        real = (folder, inventory, sought, finished_files, deletion, restart)
        programs = {program.__name__: program for program in real}
        if module in programs:
            stage = {"take": "inventory", "receive": "place", "look": "check", "survey": "survey"}.get(action)
            if stage:
                self._reach(stage)
                self._box(address)
            if action == "reach":
                return json.dumps(json.loads(data)["hosts"][0] if box.reaches_others else "")
            if box.is_full and module == folder.__name__:
                raise MachineFailed("its disk is full", is_disk_full=True)
            return json.dumps(getattr(programs[module], action)(**json.loads(data)))
        if module == moving_scripts.__name__:
            return json.dumps(self._serve_move(action, **json.loads(data)))
        if module == relay.__name__:
            return "null"
        if probe.LIST_GPUS in script:
            return f"@gpu 0, 580, {box.used_mib}, 24000, 0"
        if AT_END in script:
            self.before_deleting(box.path)
            self.ended.append(address)
            box.wipe()
        elif script in self._awaited_urls:
            self._awaited_urls.remove(script)
        elif script.startswith("rm -rf"):
            shutil.rmtree(script.split()[-1], ignore_errors=True)
        elif "its folder there is gone" in script and not Path(script.partition(";")[0][4:]).exists():
            raise MachineFailed("its folder there is gone")
        return ""

    def _serve_move(self, action: str, **arguments):
        """These scripts do not survive their host. Those of `elastic_fleet.py` can."""
        return {}

    async def _obey(self, url, action, report, **details) -> None:
        pass

    async def _fetch(self, address: str, source: Path, target: Path, names) -> None:
        for name in names:
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            (target / name).write_text("half")
            self._reach("fetch")
            await asyncio.sleep(_TICK_S)
            self._box(address)
            if self.is_laptop_full:
                raise MachineFailed("its disk is full", is_disk_full=True)
            try:
                shutil.copy2(source / name, target / name)
            except FileNotFoundError:
                raise MachineFailed(f"{name} is missing") from None

    async def _copy_host(self, copy, machine, request, is_wanted) -> bool:
        run = Path(request["run"])
        if is_wanted is None:
            self._reach("host copy")
        await asyncio.sleep(_TICK_S)
        self._box(machine.address)
        if self.is_laptop_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        if run.exists():
            shutil.copytree(run, copy._folder / "copy-1", dirs_exist_ok=True)
            copy._publish(copy._folder / "copy-1")
        return True

    async def _status(self, url):
        epoch = newest_epoch(self._host_run, "*.host")
        progress = None if self.is_unchanged_loop and epoch < EPOCHS else epoch / EPOCHS
        ledger = [{"name": name, "applied": epoch} for name in self.boxes]
        job = {"step": epoch, "slow_spares": self.slow_spares, "shares": dict.fromkeys(self.boxes, epoch)}
        members = self._members
        return {"progress": progress, "job": job, "tokens": epoch, "live": 0, "ledger": ledger, "members": members}

    async def _run_host(self, process, place: Path, start) -> ProcessExit:
        plan = process._launch.record
        self._box(process._machine.address)
        self._host_run = place / ("run" if place.name == "host" else host_files.run_name(plan.id))
        for other in place.glob("run-*"):
            if start is not None and other.name not in start.script:
                self.before_deleting(other)
                shutil.rmtree(other)
        self._host_run.mkdir(parents=True, exist_ok=True)
        while not process._stopping.is_set():
            await asyncio.sleep(_TICK_S)
            self._box(process._machine.address)
        saved_at = time.monotonic() + self.host_saves_s
        while time.monotonic() < saved_at and process._stop_sign != keeper.KILL:  # noqa: ASYNC110
            await asyncio.sleep(_TICK_S)
        self.was_host_killed = process._stop_sign == keeper.KILL
        process._stopping.clear()
        return ProcessExit(KILLED if self.was_host_killed else 0, was_stopped=True)

    async def _run_worker(self, process, place: Path, start) -> ProcessExit:
        """A script that loses its launcher ends where it is, and its keeper stores that."""
        box = self._box(process._machine.address)
        launch = process._launch.record.id
        if start is None:
            end = keeper.last_exit(str(place), launch) or {"status": None}
            return ProcessExit(**end)
        end = {"status": -15, "was_stopped": True}
        try:
            marks.clear(str(place))
            marks.add(str(place), marks.RUNNING)
            self._reach("start")
            if await self._receive_url(process, place):
                end = await self._train(process, place, box)
        finally:
            marks.remove(str(place), marks.RUNNING)
            end |= {"is_full": box.is_full, "marks": sorted(marks.read(str(place)))}
            with suppress(FileNotFoundError):
                (place / "state.json").write_text(json.dumps({"launch": launch, "end": end}))
        self._reach("exit")
        self._box(process._machine.address)
        process._stopping.clear()
        return ProcessExit(**end)

    async def _receive_url(self, process, place: Path) -> bool:
        script = late_url.sending_script(str(place), str(_URL))
        self._awaited_urls.add(script)
        while script in self._awaited_urls and not process._stopping.is_set():
            await asyncio.sleep(_TICK_S)
            self._box(process._machine.address)
        return script not in self._awaited_urls

    async def _train(self, process, place: Path, box: Box) -> dict:
        project = place / folder.PROJECT
        status = self.before_training(place)
        if status:
            return {"status": status}
        self._join(place)
        if place.name in self.slow_spares:
            self._members.append({"name": place.name, "gone": ""})
            await process._stopping.wait()
            self.stopped_spares.append(process._stop_sign)
            return {"status": KILLED, "was_stopped": True}
        while any(name not in self._controller._job.slow_spares for name in self.slow_spares):  # noqa: ASYNC110
            await asyncio.sleep(_TICK_S)
        if self.is_unchanged_loop:
            marks.add(str(place), marks.OWN_CHECKPOINTS)
            if self.waits_for_mirror:
                marks.add(str(place), marks.DECIDES)
            first = newest_epoch(project, "last.pt")
        else:
            first = newest_epoch(self._host_run, "*.host")
        self.first_epochs.append(first)
        for epoch in range(first + 1, EPOCHS + 1):
            await asyncio.sleep(_TICK_S)
            await self._let_launcher_catch_up(process)
            self._box(process._machine.address)
            if process._stopping.is_set():
                return {"status": -2, "was_stopped": True}
            if box.is_full or self.fails_now:
                return {"status": 1}
            (project / "last.pt").write_text(str(epoch))
            saved_at = time.time() - _EPOCH_S * (EPOCHS - epoch)
            os.utime(project / "last.pt", (saved_at, saved_at))
            self._merge(epoch)
            process._on_line(f"epoch {epoch}")
            while self.waits_for_mirror and not process._stopping.is_set() and self._mirrored_epoch() < epoch:  # noqa: ASYNC110
                await asyncio.sleep(_TICK_S)
            self._reach("epoch")
        marks.add(str(place), marks.TRAINED)
        self._reach("trained")
        self._box(process._machine.address)
        if self.fails_after_training or box.is_full:
            return {"status": 1}
        saved = project if self.outside is None else box.path / self.outside
        saved.mkdir(exist_ok=True)
        (saved / "model.pt").write_text(str(EPOCHS))
        marks.add_save_folder(str(place), str(saved))
        return {"status": 0}

    def _join(self, place: Path) -> None:
        earlier_files.note_needs(str(place), needs_own_files=self.is_unchanged_loop)
        earlier_files.put_back_for_job(str(place), 0)
        marks.note_join(str(place))

    def _mirrored_epoch(self) -> float:
        """The last checkpoint is too young for the mirror."""
        if not self.has_mirrored_enough():
            return 0
        here = int((self.project / "last.pt").read_text()) if (self.project / "last.pt").exists() else 0
        return math.inf if here >= EPOCHS - 1 else here

    async def _let_launcher_catch_up(self, process) -> None:
        """A real epoch is long enough for the launcher to see the job's progress, and to pass on a Ctrl-C."""
        while not process._stopping.is_set():
            self._box(process._machine.address)
            is_served = all(box.is_up for box in self.boxes.values())
            is_unseen = (
                is_served and newest_epoch(self._host_run, "*.host") and process._launch.record.state == "starting"
            )
            if not (is_unseen or self._controller._signal):
                return
            await asyncio.sleep(_TICK_S)

    def _merge(self, epoch: int) -> None:
        is_away = any(self._host_run.is_relative_to(box.path) and not box.is_up for box in self.boxes.values())
        if not is_away and self._host_run.exists() and epoch > newest_epoch(self._host_run, "*.host"):
            (self._host_run / "model.host").write_text(str(epoch))


class _NoDisplay:
    async def __aenter__(self):
        pass

    async def __aexit__(self, *_):
        pass
