"""Hands a fresh Python's program to a zygote, and stays in its place until it ends. `warm_starts.py` explains why.

This file runs while the interpreter starts, so it imports little, and nothing of the project.
"""

import json
import os
import signal
import socket
import sys

VARIABLE = "PYTEST_ZYGOTE"  # the path of its socket
WORD = 8  # bytes of a number from the zygote
FORWARDED = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")


def hand_over(words):
    """Never returns. If this process is killed, the zygote sees its line close, and kills the fork."""
    numbers = {getattr(signal, name) for name in FORWARDED}
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)  # until the fork exists
    line, its = socket.socketpair()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as zygote, its:
        zygote.connect(os.environ[VARIABLE])
        socket.send_fds(zygote, [b" "], [0, 1, 2, its.fileno()])
    order = {"words": words, "environment": dict(os.environ), "folder": os.getcwd(), "session": False, "proxy": True}
    line.sendall(json.dumps(order).encode() + b"\n")
    pid = status = None
    while said := line.recv(WORD):
        number = int.from_bytes(said, "little")
        if pid is None:
            pid = number
            for forwarded in numbers:
                signal.signal(forwarded, lambda received, _, pid=pid: _send(pid, received))
            signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
        elif not os.WIFSTOPPED(number):
            status = os.waitstatus_to_exitcode(number)
    _exit_like(-signal.SIGKILL if status is None else status)


def _send(pid, number):
    try:  # noqa: SIM105
        os.kill(pid, number)
    except ProcessLookupError:  # Its status is on the way.
        pass


def _exit_like(status):
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


if __name__ == "at start-up":
    program = sys.orig_argv[1 + (sys.orig_argv[1:2] == ["-u"]) :]
    if program and (program[0] == "-m" or not program[0].startswith("-")):  # Other options need a real interpreter.
        hand_over(program)
