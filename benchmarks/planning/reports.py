"""What a real worker would report of the simulated world, with the errors of its measurements."""

from __future__ import annotations

from random import Random

from anabranch.queue.protocol.messages import Capacity, JobRecipe, LoopTimes, Progress, ScriptPace
from benchmarks.planning.scenarios import FRAGMENTS, MICRO_BATCH, Job
from benchmarks.planning.world import EPSILON, Worker, World

GRAIN = 4  # of a trainer's parts
SPEED_ERROR = 0.02  # the standard deviation of a measured step or evaluation,
LINK_ERROR = 0.1  # of a transfer or a wait,
NOISE_ERROR = 0.2  # and of the gradients' noise
MEASURED_STEPS = 2  # A speed is known after so many steps,
NOISE_STEPS = 100  # and the measured noise grows to the true one in so many.
SCHEDULED_FACTOR = 100  # A loop's estimated length is at most so many times its position,
UNSCHEDULED_FACTOR = 4  # or so many if only its first epoch is known.
FORGETTING_S = 20.0  # A loop's spare forgets its speed after this time.


def recipe_of(job: Job) -> JobRecipe:
    response = "normalized" if job.optimizer == "Adam" else "linear"
    if job.is_loop:
        return JobRecipe(steps=0, batch=MICRO_BATCH, averaged=True, sliced=True, response=response)
    return JobRecipe(
        steps=job.steps, batch=job.step_items, epoch_steps=job.epoch_steps, averaged=True, response=response
    )


class Reporter:
    """Each error lasts until the next heartbeat, which may be minutes later."""

    def __init__(self, world: World, worker: Worker) -> None:
        self._world = world
        self._job = world.job
        self._worker = worker
        self._random = Random(f"{world.scenario.seed}/{worker.index}")
        self._step_batches = world.job.accumulation if world.job.is_loop else 1
        self._batch = world.job.step_items // self._step_batches
        self._trained_at = 0.0
        self._step_s = 0.0
        self._items_per_s = 0.0
        self._alone_per_s = 0.0
        self._transfer_s = 0.0

    def _measured(self, value: float, error: float) -> float:
        return value * self._random.lognormvariate(0, error)

    def _measure(self) -> None:
        world = self._world
        job = self._job
        worker = self._worker
        amount = world.orders.amounts.get(worker.index)
        if amount and worker.steps >= MEASURED_STEPS:
            speed = self._measured(worker.speed, SPEED_ERROR)
            self._trained_at = world.now
            self._step_s = world.pace.step_s[worker.index]
            self._alone_per_s = speed * MICRO_BATCH / job.batch_s
            self._items_per_s = self._alone_per_s if job.is_loop else speed * amount / job.part_s(amount)
        elif job.is_loop and world.now - self._trained_at > FORGETTING_S:
            self._alone_per_s = 0.0
            self._items_per_s = 0.0
        download_s = world.pace.traffic.download_s.get(worker.index)
        if download_s and min(world.merges, world.now / download_s) * FRAGMENTS >= 2:
            self._transfer_s = self._measured(download_s / FRAGMENTS, LINK_ERROR)

    def heartbeat(self, incarnation: int) -> Progress:
        self._measure()
        world = self._world
        worker = self._worker
        is_training = worker.index in world.orders.amounts
        adopted = versions_after(worker.versions)
        sync_s = self._job.sync_s * sum(adopted) / FRAGMENTS
        return Progress(
            incarnation=incarnation,
            steps=int(worker.steps),
            step_s=self._step_s,
            adopted=adopted,
            held=[int(is_training and not worker.evaluation_left_s)] * FRAGMENTS,
            processed=0,
            discarded=[0] * FRAGMENTS,
            pending=[0] * FRAGMENTS,
            read=0,
            train_s=max(0.0, world.now - sync_s),
            life_s=world.now,
            idle=not worker.evaluation_left_s and (worker.is_waiting or not is_training),
            evaluating=bool(worker.evaluation_left_s),
            downloading=bool(worker.backlog) and worker.index not in world.orders.resting,
            transfer_s=self._transfer_s,
            capacity=self.capacity(),
        )

    def capacity(self) -> Capacity:
        job = self._job
        worker = self._worker
        grain = self._batch if job.is_loop else GRAIN
        is_protected = job.optimizer == "SGD with BatchNorm"
        times = self._times()
        return Capacity(
            least=grain,
            most=self._batch,
            grain=grain,
            items_per_s=self._items_per_s,
            alone_per_s=self._alone_per_s,
            noise=self._batch * self._measured(job.noise, NOISE_ERROR) * min(1.0, int(worker.steps) / NOISE_STEPS),
            scale_invariant=is_protected,
            damps_stride=is_protected and job.is_loop,
            rate_headroom=job.rate_headroom(worker.position) if job.takes_long_strides else 0.0,
            pace=self._pace(times) if job.is_loop else None,
            times=None if job.is_loop else times,
        )

    def _pace(self, times: LoopTimes) -> ScriptPace:
        job = self._job
        worker = self._worker
        steps = min(job.epoch_steps, UNSCHEDULED_FACTOR * worker.position)
        if job.reveals_length:
            steps = min(job.steps, SCHEDULED_FACTOR * worker.position)
        return ScriptPace(
            position=times.batches,
            missed=int(worker.missed * job.accumulation),
            accumulation=job.accumulation,
            repeat_s=self._measured(job.repeat_s, LINK_ERROR) if worker.steps >= MEASURED_STEPS else 0.0,
            times=times,
            expected_batches=max(1, times.batches, int(steps * job.accumulation)),
        )

    def _times(self) -> LoopTimes:
        job = self._job
        worker = self._worker
        return LoopTimes(
            batches=int((worker.position + EPSILON) * self._step_batches),
            elapsed_s=self._world.now,
            script_s=worker.script_s,
            wait_s=self._measured(worker.wait_s, LINK_ERROR),
            pause_batches=job.epoch_steps * self._step_batches,
            saved_s=worker.saved_s,
            pauses=worker.pauses,
            evaluation_s=self._measured(job.evaluation_s / worker.speed, SPEED_ERROR) if worker.pauses else 0.0,
        )


def versions_after(merges: float) -> list[int]:
    return [int(merges + index / FRAGMENTS) for index in range(FRAGMENTS)]
