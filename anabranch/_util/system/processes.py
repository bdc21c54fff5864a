"""Finds programs, looks at other processes, and changes or ends this one."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import NoReturn

import psutil

from anabranch._util import system

if sys.platform == "win32":
    from anabranch._util.system import windows

_NICENESS = 5


def find_program(name: str) -> str:
    """Return the name under which `Popen` finds the program that a shell would start.

    Windows would look beside this process's own program first, and so take another Python than the active one.
    """
    if not system.IS_WINDOWS:
        return name
    found = shutil.which(name)
    return os.path.abspath(found) if found else name


def program_of(pid: int) -> str:
    """Return the program of a process, or "" if it is gone or belongs to another user."""
    if sys.platform == "win32":
        return windows.program_of(pid)
    else:
        with suppress(psutil.Error, IndexError):
            return psutil.Process(pid).cmdline()[0]  # `exe` would follow a virtual environment's link to its base.
        return ""


def has_library(pid: int, name: str) -> bool:
    """Whether a process is known to have loaded a shared library, which is named without prefix and suffix."""
    if sys.platform == "darwin":  # psutil cannot list them there.
        return False
    else:
        files = (f"lib{name}.so", f"{name}.dll")
        with suppress(psutil.Error, OSError):
            mapped = psutil.Process(pid).memory_maps()
            return any(os.path.basename(one.path).lower().startswith(files) for one in mapped)
        return False


def call_in_forks(function: Callable[[], object]) -> None:
    """Call a function at the start of each fork of this process. Windows has none."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


@contextmanager
def owned(start: Callable[..., subprocess.Popen[bytes]]) -> Iterator[subprocess.Popen[bytes]]:
    """Start a process, and kill it after the block. On Windows, it and its descendants also die with this one."""
    with ExitStack() as stack:
        if sys.platform == "win32":
            job = stack.enter_context(closing(windows.JobObject()))
            process = stack.enter_context(job.start(start))
            stack.callback(job.kill)
        else:
            process = stack.enter_context(start())
            stack.callback(process.kill)
        yield process


def lower_priority() -> None:
    """Let the machine's other programs have the processor before this process."""
    if sys.platform == "win32":
        psutil.Process().nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
    else:
        os.nice(_NICENESS)


@contextmanager
def kept_awake() -> Iterator[None]:
    """Keep a Mac from idle sleep during the block. Closing its lid still puts it to sleep."""
    with ExitStack() as stack:
        if system.IS_MACOS:
            # With -w, it also ends if this process is killed. In its own session, it outlasts Ctrl-C.
            command = ["caffeinate", "-i", "-w", str(os.getpid())]
            with suppress(OSError):
                stack.enter_context(owned(lambda: subprocess.Popen(command, start_new_session=True)))
        yield


def exit_like(status: int) -> NoReturn:
    """End this process as another one has ended. The status is negative for a signal."""
    if status >= 2**31:  # Windows has such a status for a crash, and `sys.exit` takes only a signed one.
        sys.exit(status - 2**32)
    if sys.platform != "win32" and status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    sys.exit(status if status >= 0 else 128 - status)
