"""Makes the processes that merge reuse their large buffers."""

from __future__ import annotations

import ctypes
import gc
import os
import platform

# These are options of `mallopt`, from glibc's malloc.h.
_TRIM_THRESHOLD = -1
_MMAP_MAX = -4
_ARENA_MAX = -8


def keep_freed_memory() -> None:
    """Keep freed memory, unless the environment configures the allocator. Call this before any thread starts.

    Every merge allocates about ten bytes per parameter. By default glibc returns such buffers to the kernel, which
    then clears each page again on its first use.
    """
    configured = any(name.startswith("MALLOC_") for name in os.environ)
    if configured or "glibc.malloc" in os.environ.get("GLIBC_TUNABLES", "") or platform.libc_ver()[0] != "glibc":
        return
    mallopt = ctypes.CDLL(None).mallopt
    mallopt(_MMAP_MAX, 0)
    mallopt(_TRIM_THRESHOLD, -1)  # never
    mallopt(_ARENA_MAX, 1)  # Further arenas cannot hold a buffer above 64 MiB.


def release_freed_memory() -> None:
    """Return the buffers of a job that has ended, since the next one may be smaller."""
    gc.collect()
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)
