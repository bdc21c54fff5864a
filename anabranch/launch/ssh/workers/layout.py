"""Decides how many workers a machine gets, and which GPUs each of them sees.

Each free GPU gets a worker. Whether a script needs several shows only when it runs. If all workers of a machine end
before they have trained, the machine therefore gets a second try, as one worker with all those GPUs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from anabranch.launch.local import gpus
from anabranch.launch.ssh.launch_folder import LaunchRecord
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.packaging.command import starts_its_own_ranks
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.launch.ssh.workers.worker_command import WorkerSlot
from anabranch.queue.client.url import RunUrl


def choose(record: LaunchRecord, machine: Machine) -> list[WorkerSlot]:
    """Divide a machine's free GPUs among its workers, and tell the user about any that are left out."""
    free = machine.info.free_gpus
    for gpu, load in machine.info.busy_gpus.items():
        machine.notify(f"GPU {gpu} is left alone, because it is busy ({load})")
    is_invited = bool(record.url) and RunUrl.parse(record.url).invitation is not None  # That admits one worker.
    stays_whole = record.per_machine or is_invited or starts_its_own_ranks(record.command)
    per_gpu = record.per_gpu or (len(free) > 1 and not stays_whole)
    if per_gpu and len(free) > 1 and not record.is_estimate:
        machine.notify(f"starting a worker on each of its {len(free)} free GPUs")
    return _slots(record, gpus.divide(machine.name, machine.info.gpus, free, per_gpu=per_gpu))


def recorded(record: LaunchRecord, machine: Machine) -> list[WorkerSlot]:
    """Return the slots that an earlier launcher has chosen. Its scripts now keep those GPUs busy."""
    return _slots(record, record.workers[machine.name])


def _slots(record: LaunchRecord, workers: Mapping[str, str | None]) -> list[WorkerSlot]:
    names = list(workers)
    has_siblings = len(names) > 1
    is_tentative = has_siblings and not record.per_gpu
    return [
        WorkerSlot(name, workers[name], names[:index], is_tentative, has_siblings) for index, name in enumerate(names)
    ]


def warn_of_shared_gpus(machine: Machine, others: Iterable[Machine]) -> None:
    """Two addresses may lead to one machine, or to containers with the same GPU."""
    for other in others:
        if other is not machine and other.info.gpu_uuids & machine.info.gpu_uuids:
            machine.notify(f"it has the same GPU as {other.name}, so their workers share it. Name only one in --on")
            return


def all_are_busy(machine: Machine) -> str:
    """Explain why a machine without a free GPU gets no worker."""
    loads = "; ".join(f"GPU {gpu} has {load}" for gpu, load in machine.info.busy_gpus.items())
    return (
        f"all its GPUs are busy ({loads}). To use one anyway, write CUDA_VISIBLE_DEVICES={machine.info.gpus[0]} "
        "before your program"
    )


def needs_all_gpus(group: Sequence[RemoteWorker], merged_tokens: Mapping[str, float]) -> bool:
    """Whether the workers of a machine, which are the `group`, have all ended before any has trained."""
    has_trained = any(worker.has_trained or merged_tokens.get(worker.name) for worker in group)
    return not has_trained and all(
        worker.state in (WorkerState.NEEDS_ALL_GPUS, WorkerState.FAILED) for worker in group
    )


def together(group: Sequence[RemoteWorker]) -> list[WorkerSlot]:
    """Return the one slot that replaces those of a machine's workers."""
    machine = group[0].machine
    free = [worker.slot.gpus for worker in group if worker.slot.gpus is not None]
    return [WorkerSlot(machine.name, gpus.divide(machine.name, machine.info.gpus, free, per_gpu=False)[machine.name])]


def retry_message(group: Sequence[RemoteWorker]) -> str:
    """Explain why the workers of a machine are replaced by one."""
    count = len(group)
    if any(worker.state == WorkerState.NEEDS_ALL_GPUS for worker in group):
        return f"the script needs all {count} GPUs, so it starts again as one worker. --per-machine does so at once"
    return f"the script has failed with one GPU, so it starts again as one worker with all {count}"
