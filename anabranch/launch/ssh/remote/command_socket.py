"""Runs any number of commands on a machine within one SSH session, through a forwarded Unix socket.

sshd allows ten sessions on a connection, but does not count forwarded ones. That matters if the user's shared
connection is the only way in, as behind a second factor.

`serve` runs on the machine, and `run SOCKET MACHINE WORD…` takes the place of ssh on the launching one. A command has
four connections: one for each of its standard streams, and one for its text and its exit status.
"""

import os
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, suppress

READY = "anabranch: commands at "
LOST = 255  # as of ssh

_CONTROL = 3  # after the standard streams
_ID_BYTES = 16
_CHUNK_BYTES = 1 << 18


def serve() -> None:
    """Take commands until the input ends. Those that have begun run on, as they would in their own sessions."""
    with tempfile.TemporaryDirectory(prefix="anabranch-", dir="/tmp") as folder:  # Only its owner may enter it.
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(f"{folder}/socket")
        listener.listen(socket.SOMAXCONN)
        threading.Thread(target=_accept, args=[listener], daemon=True).start()
        sys.stdout.write(f"\n{READY}{folder}/socket\n")  # A login may have printed something.
        sys.stdout.flush()
        sys.stdin.buffer.read()


def _accept(listener: socket.socket) -> None:
    arrived: dict[bytes, dict[int, socket.socket]] = {}  # the connections of each command that lacks some
    while True:
        connection, _ = listener.accept()
        header = connection.recv(_ID_BYTES + 1, socket.MSG_WAITALL)
        if len(header) <= _ID_BYTES:
            connection.close()
            continue
        command = header[:_ID_BYTES]
        arrived.setdefault(command, {})[header[_ID_BYTES]] = connection
        if len(arrived[command]) > _CONTROL:
            threading.Thread(target=_execute, args=[arrived.pop(command)], daemon=False).start()


def _execute(connections: dict[int, socket.socket]) -> None:
    with connections[_CONTROL] as control, suppress(OSError):
        with connections[0] as stdin, connections[1] as stdout, connections[2] as stderr:
            line = _read_all(control)
            process = subprocess.Popen(
                [b"sh", b"-c", line],
                stdin=stdin.fileno(),
                stdout=stdout.fileno(),
                stderr=stderr.fileno(),
                start_new_session=True,
            )
        status = process.wait()
        control.sendall(bytes([LOST if status < 0 else status]))


def run(path: str, line: str) -> int:
    """Run a line of the shell with this process's standard streams, and return its exit status."""
    command = os.urandom(_ID_BYTES)
    with ExitStack() as stack, suppress(OSError):
        connections = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(_CONTROL + 1)]
        for number, connection in enumerate(connections):
            connection.connect(path)
            connection.sendall(command + bytes([number]))
        stdin, stdout, stderr, control = connections
        control.sendall(os.fsencode(line))
        control.shutdown(socket.SHUT_WR)
        threading.Thread(target=_send_input, args=[stdin], daemon=True).start()
        errors = threading.Thread(target=_receive, args=[stderr, 2], daemon=True)
        errors.start()
        _receive(stdout, 1)
        errors.join()
        if status := _read_all(control):
            return status[0]
    sys.stderr.write("the connection has ended\n")
    return LOST


def _send_input(connection: socket.socket) -> None:
    os.set_blocking(0, True)  # rsync passes a descriptor that does not block.
    with suppress(OSError):
        while data := os.read(0, _CHUNK_BYTES):
            connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)


def _receive(connection: socket.socket, descriptor: int) -> None:
    os.set_blocking(descriptor, True)
    with suppress(OSError), connection, open(descriptor, "wb", closefd=False) as output:
        while data := connection.recv(_CHUNK_BYTES):
            output.write(data)
            output.flush()


def _read_all(connection: socket.socket) -> bytes:
    with connection.makefile("rb") as file:
        return file.read()


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve()
    else:
        sys.exit(run(sys.argv[2], " ".join(sys.argv[4:])))
