"""Times a job under `anabranch launch --on`."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from anabranch.errors import UsageError
from benchmarks.common import live
from benchmarks.common.checkout import ROOT
from benchmarks.common.hosts import traffic
from benchmarks.full_size import project, records
from benchmarks.full_size.cases import Case, Folders
from benchmarks.full_size.fleet import Fleet, fleet_for
from benchmarks.full_size.results import Row
from benchmarks.full_size.script import outputs
from benchmarks.full_size.script.reports import GO, Reader
from benchmarks.full_size.usage import Usage

START_S = 900.0  # until all scripts are ready
END_S = 900.0  # from the last save until the launcher exits
PATIENCE_FACTOR = 3.0  # times the job's padded time alone, on top of `START_S`
SAMPLE_S = 1.0
POLL_S = 0.05


def _variable(setting: str) -> str:
    key, _, value = setting.partition("=")
    return f"ANABRANCH_{key.upper().replace('.', '__')}={value}"


class Launch:
    """One command of the user's, from the laptop of a fleet."""

    def __init__(self, fleet: Fleet, folders: Folders) -> None:
        self._fleet = fleet
        self._case = fleet.case
        self._folders = folders
        self._folder = fleet.network.folder
        self._project = self._folder / "project"
        self._reports = self._folder / "reports"
        self._kept = self._folder / "host"
        self._readers = {name: Reader(self._reports, name) for name in fleet.network.machines}
        self._killed = ""
        self._row: Row = {}

    def measure(self) -> Row:
        """A launch that fails still has a row, with an `error` instead of its `seconds`."""
        project.write(self._folder, self._case, self._folders)
        typed_at = time.monotonic()
        launcher = self._start()
        try:
            live.until(self._are_ready, "all scripts are ready", START_S, [launcher])
            self._row["ready_s"] = round(time.monotonic() - typed_at, 1)
            self._train(launcher)
            self._row["status"] = launcher.wait(END_S)
            self._row["command_s"] = round(time.monotonic() - typed_at, 1)
            self._read_workers()
            self._read_results()
            self._row |= records.health(self._kept, self._readers)
        except (RuntimeError, TimeoutError, subprocess.TimeoutExpired, UsageError) as error:
            self._row["error"] = str(error)
        finally:
            self._keep_logs()
            if launcher.poll() is None:  # After SIGTERM, it would fetch the host's checkpoint for minutes.
                os.killpg(launcher.pid, signal.SIGKILL)
            live.end([launcher])
        return self._row

    def _start(self) -> subprocess.Popen[bytes]:
        network = self._fleet.network
        variables = [f"PYTHONPATH={ROOT}", f"HOME={self._folder}", *map(_variable, self._case.settings)]
        prefix = [*network.on_laptop, *variables, "env", "-C", str(self._project)]
        options = ["--on", ",".join(network.machines), "--python", str(network.python), *self._case.options]
        script = project.command(self._case, self._folders, self._reports)
        command = ["anabranch", "launch", *options, "--", *script]
        return live.start(command, self._folders.logs / "launcher.log", prefix=prefix)

    def _are_ready(self) -> bool:
        self._fleet.network.share_kernels()
        return all(reader.events("ready") for reader in self._readers.values())

    def _host_machine(self) -> str:
        return json.loads((self._project / ".anabranch/1/launch.json").read_text())["host_on"] or records.LAPTOP

    def _train(self, launcher: subprocess.Popen[bytes]) -> None:
        """Let the scripts train on the scaled links, until all have ended."""
        network = self._fleet.network
        self._row["host_on"] = self._host_machine()
        host = network.machines.get(self._row["host_on"], network.laptop)
        self._fleet.use_scaled_rates()
        before = traffic(host)
        usage = Usage(self._fleet.hosts)
        (self._reports / GO).touch()
        try:
            self._follow(launcher, usage)
        finally:
            sent, received = (round((now - then) / 1e6, 1) for now, then in zip(traffic(host), before, strict=True))
            self._row |= usage.row() | {"host_sent_mb": sent, "host_received_mb": received}
            (self._folders.logs / "cpu.txt").write_text(usage.by_process())
            self._fleet.use_real_rates()

    def _follow(self, launcher: subprocess.Popen[bytes], usage: Usage) -> None:
        case = self._case
        patience_s = START_S + PATIENCE_FACTOR * case.stretch * case.epochs * case.definition.epoch_s
        give_up_at = time.monotonic() + patience_s
        run = records.run_directory(self._folder, self._row["host_on"])
        sample_at = 0.0
        while True:
            has_ended = launcher.poll() is not None or self._have_all_ended()
            if has_ended or time.monotonic() > sample_at:
                usage.sample()
                records.keep_host_files(run, self._kept)
                sample_at = time.monotonic() + SAMPLE_S
            if has_ended:
                return
            if time.monotonic() > give_up_at:
                raise TimeoutError(f"the job has not ended within {patience_s:.0f} s")
            if case.kill_in_epoch and not self._killed:
                self._kill_if_paused()
            time.sleep(POLL_S if case.kill_in_epoch else SAMPLE_S / 2)

    def _have_all_ended(self) -> bool:
        """The results may come from any worker, so the links stay scaled while one is still on its way."""
        has_finished = False
        for reader in self._readers.values():
            if reader.events("finished"):
                has_finished = True
            elif Path(f"/proc/{reader.events('ready')[-1]['pid']}").exists():
                return False
        return has_finished

    def _kill_if_paused(self) -> None:
        """Kill the script of the last machine without the host, once it has trained the epoch's last batch."""
        name = [name for name in self._readers if name != self._row["host_on"]][-1]
        reader = self._readers[name]
        if len(reader.events("trained")) >= self._case.kill_in_epoch:
            os.kill(reader.events("ready")[-1]["pid"], signal.SIGKILL)
            self._killed = name
            resumed = reader.events("evaluating") or reader.events("saved")
            self._row |= {"killed": name, "was_killed_in_pause": len(resumed) < self._case.kill_in_epoch}

    def _read_workers(self) -> None:
        job = self._case.definition
        examples = self._case.epochs * job.batches * job.batch
        self._row["workers"] = {
            name: {
                "status": records.exit_status(self._folder, name),
                "starts": len(reader.events("ready")),
                "share": round(sum(event["examples"] for event in reader.events("batch")) / examples, 3),
            }
            for name, reader in self._readers.items()
        }

    def _read_results(self) -> None:
        author = self._project / outputs.AUTHOR
        if not author.exists():
            self._row["error"] = "no finished worker's files have come back"
            return
        self._row["files_from"] = author.read_text()
        began = min(event["at"] for reader in self._readers.values() for event in reader.events("began"))
        ended = self._readers[self._row["files_from"]].events("finished")[-1]["at"]
        self._row["seconds"] = round((ended - began) / self._case.stretch, 1)
        self._row["late_batch_s"] = round(self._late_batch_s() / self._case.stretch, 4)
        self._row |= project.score(self._project, self._case, self._folders)

    def _late_batch_s(self) -> float:
        """Return the time for each of the script's batches after the first third, which leaves out start and end."""
        ends = sorted(event["at"] for reader in self._readers.values() for event in reader.events("batch"))
        late_batches = self._case.epochs * self._case.definition.batches * 2 / 3
        return (ends[-1] - ends[len(ends) // 3 - 1]) / late_batches

    def _keep_logs(self) -> None:
        for folder in (self._project / ".anabranch/1/logs", self._reports, self._kept):
            if folder.exists():
                shutil.copytree(folder, self._folders.logs / folder.name)


def measure(case: Case, folders: Folders, folder: Path) -> Row:
    with fleet_for(case, folder) as fleet:
        return Launch(fleet, folders).measure()
