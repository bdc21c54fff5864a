"""A real Slurm cluster of two nodes in network namespaces. Its controller is on gpu1, and it uses no cgroups."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from tests.support.network.machines import Network, address
from tests.support.tools import require, system_path
from tests.support.wait import wait_until_sync

NODES = ("gpu1", "gpu2")

_CONFIGURATION = """ClusterName=test
SlurmctldHost=gpu1
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=10
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=gpu[1-2] CPUs=4 RealMemory=40000 Gres=gpu:1
PartitionName=all Nodes=ALL Default=YES State=UP
"""


class Slurm:
    def __init__(self, net: Network) -> None:
        self._net, self._folder = net, net.folder / "slurm"
        folder, munged = self._folder, require(system_path("munged"), "munge")
        controller = require(system_path("slurmctld"), "slurm-wlm")
        for name in ("state", *(f"spool-{node}" for node in NODES)):
            (folder / name).mkdir(parents=True)
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # Otherwise it looks for a hierarchy.
        (folder / "slurm.conf").write_text(_CONFIGURATION.format(folder=folder))
        (folder / "gres.conf").write_text("Name=gpu File=/dev/null\n")
        hosts = f"127.0.0.1 localhost\n{address('gpu1', 'gpu2')} gpu1\n{address('gpu2', 'gpu1')} gpu2\n"
        (folder / "hosts").write_text(hosts)
        (folder / "munge.key").touch(0o600)
        (folder / "munge.key").write_bytes(os.urandom(64))
        files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed")]
        self._start("gpu1", munged, "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        wait_until_sync((folder / "munge.socket").exists, "munge listens")
        self._start("gpu1", controller, "-D")
        for node in NODES:
            self._start(node, str(Path(controller).with_name("slurmd")), "-D")
        wait_until_sync(
            lambda: self.run("sinfo", "-hNo", "%t", check=False).split() == ["idle"] * 2, "both nodes idle"
        )

    def _on(self, node: str) -> list[str]:
        setup = f"mount --bind {self._folder}/hosts /etc/hosts; export SLURM_CONF={self._folder}/slurm.conf"
        return self._net.within(node, setup)

    def _start(self, node: str, *command: str) -> None:
        with (self._folder / f"{node}.log").open("ab") as log:
            self._net.stack.enter_context(
                subprocess.Popen([*self._on(node), *command], stdout=log, stderr=log, cwd="/")
            )
        self._net.stack.callback(self._net.kill_all, node)

    def run(self, *command: str, check: bool = True, **options) -> str:
        done = subprocess.run([*self._on("gpu1"), *command], capture_output=True, text=True, check=False, **options)
        assert not (check and done.returncode), done.stderr
        return done.stdout
