"""The main memory of the machine and of a process."""

import psutil


def installed_bytes() -> int:
    """Return the size of the machine's physical memory, which a container may not be allowed to fill."""
    return psutil.virtual_memory().total


def resident_bytes(pid: int | None = None) -> int:
    """Return the resident memory size of a process, by default this one, or 0 if the system does not tell it."""
    try:
        return psutil.Process(pid).memory_info().rss
    except psutil.Error, OSError:
        return 0
