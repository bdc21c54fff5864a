"""The functions of Windows that neither Python's standard library nor psutil offers."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import msvcrt
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import byref, c_size_t, c_uint64, sizeof
from ctypes.wintypes import DWORD, HANDLE

_CREATE_SUSPENDED = 0x4
_KILL_ON_JOB_CLOSE = 0x2000
_PROCESS_ID_LIST = 3
_EXTENDED_LIMITS = 9
_QUERY_AND_READ = 0x0410  # PROCESS_QUERY_INFORMATION and PROCESS_VM_READ
_LOCK_AT_ONCE = 0x1
_LOCK_EXCLUSIVELY = 0x2
_ERROR_LOCK_VIOLATION = 33
_MAX_ITEMS = 4096  # processes of a job
_MAX_PATH_LENGTH = 32768

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)  # The shared `windll` must keep its own result types.
_kernel.CreateJobObjectW.restype = HANDLE
_kernel.OpenProcess.restype = HANDLE


class _JobObjectLimitsStruct(ctypes.Structure):
    """The layout of `JOBOBJECT_EXTENDED_LIMIT_INFORMATION`."""

    _fields_ = (
        ("time_limits", c_uint64 * 2),
        ("flags", DWORD),
        ("working_set_limits", c_size_t * 2),
        ("process_limit", DWORD),
        ("affinity", c_size_t),
        ("classes", DWORD * 2),
        ("io_counters", c_uint64 * 6),
        ("memory_limits", c_size_t * 4),
    )


class _JobObjectProcessIdsStruct(ctypes.Structure):
    """The layout of `JOBOBJECT_BASIC_PROCESS_ID_LIST`."""

    _fields_ = (("assigned", DWORD), ("listed", DWORD), ("pids", c_size_t * _MAX_ITEMS))


class _OverlappedIoStruct(ctypes.Structure):
    """The layout of `OVERLAPPED`."""

    _fields_ = (("internal", c_size_t * 2), ("offset", c_uint64), ("event", HANDLE))


def _checked(result: int | None) -> int:
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return result


class JobObject:
    """A Windows job object, whose processes and their descendants are killed at `close` or when this process dies."""

    def __init__(self) -> None:
        self._handle = HANDLE(_checked(_kernel.CreateJobObjectW(None, None)))
        limits = _JobObjectLimitsStruct(flags=_KILL_ON_JOB_CLOSE)
        _checked(_kernel.SetInformationJobObject(self._handle, _EXTENDED_LIMITS, byref(limits), sizeof(limits)))

    def start(self, start: Callable[..., subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
        """`start` takes more arguments for `Popen`. The process runs only once its children cannot escape."""
        process = start(creationflags=_CREATE_SUSPENDED)
        handle = HANDLE(vars(process)["_handle"])
        try:
            _checked(_kernel.AssignProcessToJobObject(self._handle, handle))
            if ctypes.WinDLL("ntdll").NtResumeProcess(handle):  # `Popen` has closed the handle of the thread.
                raise OSError(f"Windows does not let the process {process.pid} run")
        except BaseException:
            process.kill()
            raise
        return process

    def pids(self) -> list[int]:
        """List the live processes."""
        found = _JobObjectProcessIdsStruct()
        _checked(_kernel.QueryInformationJobObject(self._handle, _PROCESS_ID_LIST, byref(found), sizeof(found), None))
        return list(found.pids[: found.listed])

    def kill(self) -> None:
        _checked(_kernel.TerminateJobObject(self._handle, 1))

    def close(self) -> None:
        _kernel.CloseHandle(self._handle)


@contextmanager
def opened_process(pid: int) -> Iterator[HANDLE]:
    """Windows keeps the process's exit status during the block. The handle is null if the process is gone."""
    handle = HANDLE(_kernel.OpenProcess(_QUERY_AND_READ, False, pid))
    try:
        yield handle
    finally:
        _kernel.CloseHandle(handle)


def exit_status(process: HANDLE) -> int:
    """Return the status of a process that has ended, or 0 for a null handle."""
    status = DWORD()
    _kernel.GetExitCodeProcess(process, byref(status))
    return status.value


def program_of(pid: int) -> str:
    """Return the path of a process's program, or "" if it is gone. The call that psutil uses fails under Wine."""
    name = ctypes.create_unicode_buffer(_MAX_PATH_LENGTH)
    with opened_process(pid) as process:
        _kernel.QueryFullProcessImageNameW(process, 0, name, byref(DWORD(len(name))))
    return str(name.value)


def lock(descriptor: int, *, waits: bool) -> None:
    """Like `flock`. Nobody else can read or write locked bytes, so this locks one far beyond the file's end."""
    flags = _LOCK_EXCLUSIVELY if waits else _LOCK_EXCLUSIVELY | _LOCK_AT_ONCE
    handle = HANDLE(msvcrt.get_osfhandle(descriptor))
    is_locked = _kernel.LockFileEx(handle, flags, 0, 1, 0, byref(_OverlappedIoStruct(offset=2**62)))
    if not is_locked and ctypes.get_last_error() == _ERROR_LOCK_VIOLATION:
        raise BlockingIOError
    _checked(is_locked)
