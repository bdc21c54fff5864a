"""A launch through the user's own shared connection, which is the only way in, as behind a second factor."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack

import pytest

from anabranch.launch.ssh.remote import command_socket
from tests.support.wait import wait_until_sync

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]

USERS_COMMANDS = 7  # of the ten that sshd allows


def test_a_command_gets_its_streams_and_its_status_through_the_socket():
    program = [sys.executable, "-I", "-S", command_socket.__file__]
    data = bytes(range(256)) * 10_000
    with subprocess.Popen([*program, "serve"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        path = next(line for line in server.stdout if line.strip()).removeprefix(command_socket.READY).strip()
        relay = [*program, "run", path, "machine"]
        done = subprocess.run([*relay, "cat; echo größe >&2; exit 3"], input=data, capture_output=True, check=False)
        assert (done.returncode, done.stdout, done.stderr.decode()) == (3, data, "größe\n")
    lost = subprocess.run([*relay, "true"], input=b"", capture_output=True, check=False)
    assert lost.returncode == command_socket.LOST


@pytest.mark.release
def test_all_gpus_train_although_few_sessions_are_left(laptop, machines):
    config, keys = machines.home("laptop") / ".ssh/config", machines.folder / "key.pub"
    control = machines.folder / "shared"

    def start(*words):
        process = subprocess.Popen([*machines.laptop, "ssh", *words], stdin=subprocess.DEVNULL)
        stack.callback(process.wait)
        stack.callback(process.terminate)

    with ExitStack() as stack:
        for file in (config, keys):
            stack.callback(file.write_text, file.read_text())
        config.write_text(f"{config.read_text()}  ControlMaster auto\n  ControlPath {control}\n")
        start("-N", "gpu1")
        wait_until_sync(control.exists, "the shared connection is open")
        for number in range(USERS_COMMANDS):
            start("gpu1", f"touch open.{number}; sleep 400")
        wait_until_sync(lambda: len(list(machines.home("gpu1").glob("open.*"))) == USERS_COMMANDS, "those run")
        keys.write_text("")
        machines.set_gpus("gpu1", 2)
        launch = laptop.launch("gpu1", "--host-on", "gpu1")
        laptop.joined("gpu1.gpu0", "gpu1.gpu1")
        laptop.pace.touch()
        assert "refused" not in launch.ends()
        laptop.result()
