"""Estimates how much main memory this process can still use."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from anabranch._util.system import memory

#: For versions 2 and 1 of control groups: their folder, the file with the limit, and the fields of the memory in use.
#: The second field has the files of a tmpfs, which the system cannot drop as it does cached ones.
_GROUPS = {
    "": ("sys/fs/cgroup", "memory.max", ("anon", "shmem")),
    "memory": ("sys/fs/cgroup/memory", "memory.limit_in_bytes", ("total_rss", "total_shmem")),
}


def available_bytes(root: Path = Path("/")) -> int:
    """A container or a Slurm job may have far less than its machine."""
    try:
        machine = 1024 * _field(root / "proc/meminfo", "MemAvailable:")
    except OSError, ValueError:
        return memory.installed_bytes() // 2
    return min([machine, *_left_in_groups(root)])


def _left_in_groups(root: Path) -> Iterator[int]:
    """Yield what is left under the limit of each control group that contains this process."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controller, path = line.split(":", 2)
        if controller not in _GROUPS:
            continue
        top, limit_file, used_fields = _GROUPS[controller]
        group = Path(path.lstrip("/"))
        for folder in (root / top / folder for folder in (group, *group.parents)):
            try:
                used = sum(_field(folder / "memory.stat", name) for name in used_fields)
                yield int((folder / limit_file).read_text()) - used
            except OSError, ValueError:  # The group has no limit, or a container hides it.
                continue


def _field(file: Path, name: str) -> int:
    for line in file.read_text().splitlines():
        words = line.split()
        if words[:1] == [name]:
            return int(words[1])
    raise ValueError(f"{file} lacks {name}")
