"""The main memory of the machine and of this process."""

import mmap
import os
import sys
from pathlib import Path

from anabranch._util.system import IS_LINUX


def installed_bytes() -> int:
    if sys.platform == "win32":
        from anabranch._util.system import windows

        return windows.installed_bytes()
    else:
        return mmap.PAGESIZE * os.sysconf("SC_PHYS_PAGES")


def resident_bytes(pid: int | None = None) -> int:
    """Return the resident memory size on Linux, and 0 elsewhere."""
    if not IS_LINUX:
        return 0
    try:
        pages = Path(f"/proc/{pid or 'self'}/statm").read_text(encoding="ascii").split()[1]
    except OSError:
        return 0
    return int(pages) * mmap.PAGESIZE
