"""Decides how many workers a machine gets, and which GPUs each of them sees.

Each free GPU gets a worker. Whether a script needs several shows only when it runs. If all workers of a machine end
before they have trained, the machine therefore gets a second try, as one worker with all those GPUs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from anabranch.launch.ssh.launch_folder import LaunchPlan
from anabranch.launch.ssh.machines import gpus
from anabranch.launch.ssh.machines.machine_setup import MachineSetup
from anabranch.launch.ssh.plan.command import starts_its_own_ranks
from anabranch.launch.ssh.workers.worker import RemoteWorker, Seat
from anabranch.queue.client.url import RunUrl


def choose(plan: LaunchPlan, site: MachineSetup) -> list[Seat]:
    free = site.survey.free_gpus
    for gpu, load in site.survey.busy_gpus.items():
        site.say(f"GPU {gpu} is left alone, because it is busy ({load})")
    is_invited = bool(plan.url) and RunUrl.parse(plan.url).invitation is not None  # That admits one worker.
    stays_whole = plan.per_machine or is_invited or starts_its_own_ranks(plan.command)
    per_gpu = plan.per_gpu or (len(free) > 1 and not stays_whole)
    if per_gpu and len(free) > 1:
        site.say(f"starting a worker on each of its {len(free)} free GPUs")
    return _seats(plan, gpus.divide(site.name, site.survey.gpus, free, per_gpu=per_gpu))


def recorded(plan: LaunchPlan, site: MachineSetup) -> list[Seat]:
    return _seats(plan, plan.workers[site.name])


def _seats(plan: LaunchPlan, workers: Mapping[str, str | None]) -> list[Seat]:
    names = list(workers)
    is_tentative = len(names) > 1 and not plan.per_gpu
    return [Seat(name, workers[name], names[:index], is_tentative) for index, name in enumerate(names)]


def all_are_busy(site: MachineSetup) -> str:
    loads = "; ".join(f"GPU {gpu} has {load}" for gpu, load in site.survey.busy_gpus.items())
    return (
        f"all its GPUs are busy ({loads}). To use one anyway, write CUDA_VISIBLE_DEVICES={site.survey.gpus[0]} "
        "before your program"
    )


def needs_all_gpus(group: Sequence[RemoteWorker], work: Mapping[str, float]) -> bool:
    """`group` has all workers of a machine, and `work` their merged tokens."""
    has_trained = any(worker.has_trained or work.get(worker.name) for worker in group)
    return not has_trained and all(worker.state in ("cramped", "failed") for worker in group)


def together(site: MachineSetup, group: Sequence[RemoteWorker]) -> list[Seat]:
    free = [worker.seat.gpus for worker in group if worker.seat.gpus is not None]
    return [Seat(site.name, gpus.divide(site.name, site.survey.gpus, free, per_gpu=False)[site.name])]


def retry_message(group: Sequence[RemoteWorker]) -> str:
    if any(worker.state == "cramped" for worker in group):
        return (
            f"the script needs all {len(group)} GPUs, so it starts again as one worker. --per-machine does so at once"
        )
    return f"the script has failed with one GPU, so it starts again as one worker with all {len(group)}"
