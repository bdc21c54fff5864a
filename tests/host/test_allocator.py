"""The processes that merge reuse their buffers instead of faulting new pages in."""

import os
import platform
import subprocess
import sys

import pytest

PAGES = 20_000  # of one buffer, which is larger than a thread's arena
PROGRAM = f"""
import ctypes, resource
from concurrent.futures import ThreadPoolExecutor
from anabranch.host.allocator import keep_freed_memory

ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE: huge pages would hide the faults

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    bytearray(b"x") * ({PAGES} * resource.getpagesize())
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

keep_freed_memory()
with ThreadPoolExecutor(1) as pool:
    print([pool.submit(faults).result() for _ in range(3)][-1])
"""


@pytest.mark.processes
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators are left alone")
@pytest.mark.parametrize(
    ("variables", "reused"),
    [({}, True), ({"MALLOC_ARENA_MAX": "8"}, False), ({"GLIBC_TUNABLES": "glibc.malloc.arena_max=8"}, False)],
)
def test_a_large_buffer_is_reused_unless_the_user_configured_the_allocator(variables, reused):
    plain = {name: value for name, value in os.environ.items() if not name.startswith(("MALLOC_", "GLIBC_"))}
    faults = int(subprocess.check_output([sys.executable, "-c", PROGRAM], env=plain | variables))
    assert faults < PAGES / 10 if reused else faults >= PAGES * 0.9
