"""Finds the GPUs of a machine that are assigned to the user and free, and divides them among its workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile

QUERY = "index,driver_version,memory.used,memory.total,utilization.gpu,uuid"
#: A desktop stays below both limits.
BUSY_MEMORY_SHARE = 0.25
BUSY_UTILIZATION_PERCENT = 50
DISPLAY_CARD_SHARE = 0.25  # A GPU with less of the largest one's memory is not worth another download of torch.


@dataclass(frozen=True)
class Gpu:
    """One GPU as nvidia-smi lists it."""

    index: str
    driver: str
    used_mib: int
    total_mib: int
    utilization_percent: int
    uuid: str

    @classmethod
    def parse(cls, row: str) -> Gpu | None:
        """Read a row of `QUERY`. A GPU may lack some figures, and nvidia-smi prints its errors here too."""
        cells = [cell.strip() for cell in row.split(",")] + [""] * 5
        if not (cells[0].isdecimal() and cells[1][:1].isdecimal()):
            return None
        used, total, utilization = (int(cell) if cell.isdecimal() else 0 for cell in cells[2:5])
        return cls(cells[0], cells[1], used, total, utilization, cells[5])

    @property
    def is_filled(self) -> bool:
        return self.used_mib > BUSY_MEMORY_SHARE * self.total_mib

    @property
    def is_busy(self) -> bool:
        return self.is_filled or self.utilization_percent >= BUSY_UTILIZATION_PERCENT

    def has_name(self, name: str) -> bool:
        """Whether an entry of CUDA_VISIBLE_DEVICES, which is an index or the start of a UUID, means this GPU."""
        return name == self.index or (name.startswith("GPU-") and self.uuid.startswith(name))

    def load(self) -> str:
        """Describe how much of the GPU is in use."""
        return f"{self.used_mib:,} of {self.total_mib:,} MiB in use, {self.utilization_percent}% utilization"


def assigned(installed: Sequence[Gpu], visible: str | None) -> list[str]:
    """Return the names of the GPUs that CUDA_VISIBLE_DEVICES allows. `visible` is None if that is not set.

    Like CUDA, this ignores all entries from the first one that names no GPU.
    """
    if visible in (None, "all") or not installed:
        return [gpu.index for gpu in installed]

    def exists(name: str) -> bool:
        return name.startswith("MIG-") or any(gpu.has_name(name) for gpu in installed)

    return list(takewhile(exists, dict.fromkeys(map(str.strip, (visible or "").split(",")))))


def kinds(installed: Sequence[Gpu], names: Sequence[str]) -> list[list[str]]:
    """Group the named GPUs by their memory, from the largest. Those that look like display cards are left out."""
    memory = {name: sum(gpu.total_mib for gpu in installed if gpu.has_name(name)) for name in names}
    sizes = sorted(set(memory.values()), reverse=True)
    wanted = [size for size in sizes if size >= DISPLAY_CARD_SHARE * sizes[0]]
    return [[name for name in names if memory[name] == size] for size in wanted]


def variables_for(names: str, *, are_users: bool) -> dict[str, str]:
    """Return the variables that show a process these GPUs.

    nvidia-smi counts them along the bus. Indices that `are_users` keep the order that they have without Anabranch.
    """
    return {"CUDA_VISIBLE_DEVICES": names} | ({} if are_users else {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"})


def busy(installed: Sequence[Gpu], names: Sequence[str]) -> dict[str, str]:
    """Describe the load of those among the named GPUs that somebody is using."""
    loads = {}
    for name in names:
        for gpu in installed:
            if gpu.has_name(name) and gpu.is_busy:
                loads[name] = gpu.load()
    return loads


def divide(machine: str, assigned: Sequence[str], free: Sequence[str], *, per_gpu: bool) -> dict[str, str | None]:
    """Return each worker's CUDA_VISIBLE_DEVICES by its name. None leaves that variable as it is."""
    if per_gpu and free:
        return {f"{machine}.gpu{assigned.index(gpu)}": gpu for gpu in free}
    if list(free) == list(assigned):
        return {machine: None}
    return {machine: ",".join(free)}
