"""Real rsync fetches a model with the host's checkpoint as its basis. A stand-in replaces ssh."""

import asyncio
import os
import random
import re
from types import SimpleNamespace

import pytest

from anabranch.launch.ssh.connection.shell import MachineShell
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.outputs import similar_files
from tests.support.tools import require, system_path

pytestmark = pytest.mark.processes

HALF = 500_000
NAME = "out/my model.safetensors"
RSYNCS = {
    "current": 'exec {rsync} "$@"',
    "protocol 29": 'exec {rsync} --protocol=29 "$@"',
    "without the options": 'case "$*" in *--copy-dest*) exit 1 ;; esac; exec {rsync} "$@"',
    "failing": "echo 'sh: cd: too many arguments' >&2; exit 12",
}


def write(path, data):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    path.chmod(0o755)
    os.utime(path, (1e9, 1e9))  # An equal size and time must not make the checkpoint pass for the model.


@pytest.mark.parametrize("kind", RSYNCS)
def test_only_the_changed_weights_cross_the_link(tmp_path, monkeypatch, kind):
    program = require(system_path("rsync"), "rsync")
    rsync = RSYNCS[kind].format(rsync=f"{program} --stats --no-human-readable >{tmp_path}/stats")
    ssh = f'until [ "$1" = machine ]; do shift; done; shift; PATH={os.path.dirname(program)} exec /bin/sh -c "$*"'
    write(tmp_path / "bin/rsync", f"#!/bin/sh\n{rsync}\n".encode())
    write(tmp_path / "bin/ssh", f"#!/bin/sh\n{ssh}\n".encode())
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    unchanged, old, new = (random.Random(seed).randbytes(HALF) for seed in range(3))
    launch_folder = LaunchFolder(tmp_path / "my project/.anabranch/1")
    checkpoint = launch_folder.path / "host/copy/checkpoints/00000001-0-abcd/theta.safetensors"
    write(checkpoint, old + unchanged)
    write(tmp_path / "there" / NAME, unchanged + new)
    (tmp_path / "here").mkdir()
    shell = MachineShell("machine", tmp_path / "socket")
    shell.has_rsync = True
    shell._login = SimpleNamespace(returncode=None)

    with similar_files.linked(launch_folder, {NAME: 2 * HALF, "../outside": 2 * HALF}) as similar:
        asyncio.run(shell.fetch(str(tmp_path / "there"), tmp_path / "here", [NAME], similar))

    assert (tmp_path / "here" / NAME).read_bytes() == unchanged + new
    assert checkpoint.read_bytes() == old + unchanged
    assert os.listdir(launch_folder.path) == ["host"]
    if kind == "failing":  # tar has brought the file.
        return
    expected = 2 * HALF if kind == "without the options" else HALF
    received = re.search(r"Total bytes received: (\d+)", (tmp_path / "stats").read_text())[1]
    assert int(received) == pytest.approx(expected, rel=0.05)
