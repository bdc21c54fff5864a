"""Launches a job on two containers, lets the laptop sleep, and then replaces both machines twice."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from anabranch.hook import marks
from benchmarks.common import live, ssh_machines
from benchmarks.common.checkout import ROOT
from benchmarks.common.hosts import linked_hosts

RATE = "100mbit"
PATIENCE_S = 1500.0
JOB_S = 5400.0
SETTLING_BATCHES = 12  # that a machine trains between two events

Report = dict[str, Any]


class Scenario:
    """Write the `project`, and then call `run`.

    Attributes:
        reports: What the scripts have told `witness.py`.
        events: A description of each event so far.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.project = folder / "laptop/project"
        self.project.mkdir(parents=True)
        self.reports: list[Report] = []
        self.events: list[Report] = []
        self._folder = folder
        _, laptop, *machines = stack.enter_context(linked_hosts(RATE, 7))
        servers: list[subprocess.Popen[bytes]] = []
        stack.callback(ssh_machines.end_processes, [laptop, *machines], servers)
        self._network = ssh_machines.Network(folder, laptop, {f"m{at}": one for at, one in enumerate(machines, 1)})
        ssh_machines.set_up_laptop(self._network)
        for name in self._network.machines:
            servers.append(ssh_machines.boot(self._network, name, hidden=self.project.parent))
        variables = [f"PYTHONPATH={ROOT}", f"HOME={self.project.parent}"]
        self._on_laptop = [*self._network.on_laptop, *variables, "env", "-C", str(self.project)]
        listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        listener.bind(str(folder / "witness"))
        threading.Thread(target=self._listen, args=(listener,), daemon=True).start()

    def _listen(self, listener: socket.socket) -> None:
        with suppress(OSError), (self._folder / "reports.jsonl").open("wb", buffering=0) as file:
            while line := listener.recv(1000):
                self.reports.append(json.loads(line))
                file.write(line + b"\n")

    def run(self, python: Path | None, script: list[str], away_s: float) -> int:
        """Return the launch's exit status."""
        options = ["--on", "m1,m2", "--host-on", "m1", "--trust", "--python", str(python or self._network.python)]
        command = ["anabranch", "launch", *options, "--", "python", *script]
        self._launcher = live.start(command, self._folder / "launcher.log", prefix=self._on_laptop)
        try:
            self._replace_machines(away_s)
        except (RuntimeError, TimeoutError, subprocess.TimeoutExpired) as error:  # The job's result still counts.
            self._note(event="failure", error=str(error))
        status = self._launcher.wait(JOB_S)
        self._note(event="end", status=status)
        return status

    def _replace_machines(self, away_s: float) -> None:
        self._await_training("m1", "m2")
        self._sleep(away_s)
        self._await_training("m1", "m2")
        for old, new in (("m1", "m3"), ("m2", "m4")):
            self._add(new)
            self._take_out(old, new, "remove")
        first, second = sorted(("m3", "m4"), key=self._host().__ne__)
        self._take_out(first, second, "kill")
        self._add("m5")
        self._take_out(second, "m5", "kill")
        self._add("m6")

    def _type(self, *words: str) -> str:
        command = [*self._on_laptop, sys.executable, "-m", "anabranch", *words]
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, timeout=PATIENCE_S, text=True
        )
        if done.returncode and words[0] != "status":
            raise RuntimeError(f"anabranch {' '.join(words)} has exited with {done.returncode}: {done.stdout}")
        return done.stdout

    def _status(self) -> Report:
        def with_job() -> Report | None:
            status = json.loads(self._type("status", "--json") or "{}")
            return status if status.get("job") else None

        return self._until(with_job, "the host has the job")

    def _host(self) -> str:
        return json.loads((self.project / ".anabranch/1/launch.json").read_text())["host_on"]

    def _until(self, condition: Callable[[], Any], what: str) -> Any:
        def look() -> Any:
            time.sleep(0.5)
            self._network.share_kernels()
            return condition()

        return live.until(look, what, PATIENCE_S, [self._launcher])

    def _await_training(self, *machines: str) -> None:
        known = len(self.reports)

        def have_trained() -> bool:
            trainers = [report["machine"] for report in self.reports[known:] if "examples" in report]
            return all(trainers.count(machine) >= SETTLING_BATCHES for machine in machines)

        self._until(have_trained, f"{' and '.join(machines)} train")

    def _note(self, **event: Any) -> None:
        self.events.append(event)
        sys.stderr.write(f"{event}\n")

    def _set_link(self, namespace: str, state: str) -> None:
        subprocess.run(["ip", "-n", namespace, "link", "set", "wire", state], check=True)

    def _sleep(self, seconds: float) -> None:
        laptop = self._network.laptop
        before = self._status()["job"]["step"]
        self._set_link(laptop.namespace, "down")
        ssh_machines.signal_processes(laptop, signal.SIGSTOP)
        time.sleep(seconds)
        self._set_link(laptop.namespace, "up")
        ssh_machines.signal_processes(laptop, signal.SIGCONT)
        self._note(event="away", step=before, seconds=seconds, steps_meanwhile=self._status()["job"]["step"] - before)

    def _add(self, machine: str) -> None:
        step = self._status()["job"]["step"]
        typed_at = time.time()
        self._type("attach", "--add", machine, "--trust")
        remote = self._folder / machine / "home/.anabranch"
        joined = self._until(
            lambda: next(remote.glob(f"projects/*/*/{machine}/{marks.FIRST_JOIN}"), None), f"{machine} joins"
        )
        place = str(joined.parent)
        self._until(lambda: marks.CATCHING_UP not in marks.read(place), f"{machine} has caught up")
        known = len(self.reports)
        self._await_training(machine)
        trained_at = next(
            one["at"] for one in self.reports[known:] if one["machine"] == machine and "examples" in one
        )
        self._note(
            event="add",
            machine=machine,
            step=step,
            start_s=round(marks.first_joined_at(place) - typed_at),
            catch_up_s=round(trained_at - marks.first_joined_at(place)),
            has_gap=marks.MISSED_PAUSES in marks.read(place),
        )

    def _take_out(self, machine: str, survivor: str, how: str) -> None:
        status = self._status()
        event = {"event": how, "machine": machine, "step": status["job"]["step"], "was_host": self._host() == machine}
        began = time.time()
        if how == "remove":
            self._type("attach", "--remove", machine)
            event["seconds"] = round(time.time() - began)
        else:
            [*_, member] = (member for member in status["members"] if member["name"] == machine)
            event["unmerged_steps"] = round(member["steps"] * member["pending"] / max(1, member["processed"]), 1)
        box = self._network.machines[machine]
        self._set_link(box.namespace, "down")
        ssh_machines.end_processes([box], [])
        self._until(lambda: self._host() != machine, "the host has moved")
        event["resumed_step"] = self._status()["job"]["step"]
        for report in self.reports:
            if report.get("evaluation", 0) > event["resumed_step"]:  # A trainer makes that evaluation again.
                report.pop("score", None)
        self._await_training(survivor)
        times = [began, *(one["at"] for one in self.reports if one["machine"] == survivor and one["at"] > began)]
        self._note(**event, standstill_s=round(max(later - earlier for earlier, later in pairwise(times))))
