"""`anabranch worker` and `anabranch evaluator`: build the task, join, train or measure until the run stops."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from anabranch._util.loops import run_async
from anabranch._util.system import processes
from anabranch.errors import DatasetMismatch, MemberRefused, UsageError
from anabranch.frontends.task_runner.member_options import MemberOptions, another_task, pin_revision
from anabranch.frontends.task_runner.prerequisites import prepare, uses_standard_library
from anabranch.frontends.task_runner.shutdown import Ending
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.messages import DATASET_SIZE
from anabranch.spec import SYNTHETIC, RunSpec
from anabranch.workers.data.trace import Noted, TrainingTrace
from anabranch.workers.member.client import read_run_record
from anabranch.workers.member.metrics import exposed
from anabranch.workers.member.registration import Identity, name_for
from anabranch.workers.tasks.named import BUILT_IN, load_task

if TYPE_CHECKING:
    import torch

    from anabranch.engines.job_worker.task_job import TaskJob
    from anabranch.workers.session import Session
    from anabranch.workers.session.participation import Participation
    from anabranch.workers.tasks.base import Task

log = logging.getLogger("anabranch.worker")


def run_worker(url: RunUrl, options: MemberOptions, ending: Ending) -> None:
    """Train until the run stops or `ending` is set."""
    options = replace(options, name=name_for(url, options.name))
    Identity(options.name or "", options.label)  # a bad name is refused before anything is waited for
    if not 0 < options.duty <= 1:
        raise UsageError(f"--duty {options.duty}: expected a fraction above 0 and at most 1")
    record = read_run_record(url)
    options = pin_revision(record, options)
    spec = record.spec
    other = another_task(record.spec, options)
    if other is not None and record.layout is None:
        raise MemberRefused(
            f"run {url.run!r} has no model yet, and {other}: this worker's initial model would lock out the others. "
            "Start a worker with the run's task first, or create the run with this task (--set task.name=…)"
        )
    if SYNTHETIC in (options.task, spec.task.name):
        _run_synthetic(url, options, ending, can_init=other is None)
        return
    options = prepare(url, spec, options)
    from anabranch.frontends.task_runner.fit import memory_needed
    from anabranch.frontends.task_runner.replicas import replicate
    from anabranch.frontends.task_runner.schedule import Schedule
    from anabranch.workers.evaluator import measures_of
    from anabranch.workers.session import Session

    task, model, device = build(spec, options)
    batch = _batch(task, model, options.batch, offload_base=options.offload_base)
    if options.own_data and options.batch is not None:
        task, options = _with_own_batches(spec, options, task, batch)
    size = _dataset_size(task) if options.own_data else None
    task, batch = replicate(task, batch, options, spec.seed)
    optimizer = task.build_optimizer(model)
    trace = _trace(spec, options, device)
    schedule = Schedule(task, spec, options)
    session = Session(
        url,
        model,
        optimizer,
        name=options.name,
        label=options.label,
        device=device,
        duty=options.duty,
        offload_base=options.offload_base,
        warm_start=options.warm_start,
        can_init=other is None,
        task=options.task or spec.task.name,
        diary=trace,
        serving=options.serving,
        measures=measures_of(task, model),
    )
    with session as s, exposed(s.figures, options.metrics_host, options.metrics_port):
        ending.session = s
        ending.joined = True
        log.info(
            "%s", memory_needed(model, spec.workers, optimizer, offload_base=options.offload_base, packed=s.packed)
        )
        if size is not None:
            s.log({DATASET_SIZE: size})
        job = _global_batch(s, task, batch, options, trace)
        if job:
            source = job.batches()
        else:
            source = _source(s, task, s.data_seed, batch, trace, own=options.own_data)
        if uses_standard_library(spec, options):
            source = _or_own_library(source, partial(_source, s, task, s.data_seed, batch, trace, own=True))
        _train(s, task, model, optimizer, source, ending, trace, partial(schedule.current, s, job))
        s.close(ending.reason or s.stopped or "done", drain_s=ending.left_s)
    if trace is not None:
        trace.close()


def _batch(task: Task, model: torch.nn.Module, wish: str | None, *, offload_base: bool = False) -> int:
    """Choose the batch size before joining, so that probing does not look like a stuck worker."""
    from anabranch.frontends.task_runner.fit import choose_batch
    from anabranch.workers.tasks.base import SharedTask

    if isinstance(task, SharedTask):
        return choose_batch(task, model, wish, offload_base=offload_base)
    if wish is not None:
        raise UsageError(f"--batch {wish}: the task {type(task).__name__} has no shared dataset to take items from")
    return 0


def _with_own_batches(spec: RunSpec, options: MemberOptions, task: Task, batch: int) -> tuple[Task, MemberOptions]:
    """Rebuild a built-in task and its options with this batch size."""
    name = options.task or spec.task.name
    if name not in BUILT_IN:
        log.warning("--batch %s has no effect: with --own-data the task %s makes its own batches", batch, name)
        return task, options
    options = replace(options, task_options={**options.task_options, "batch": batch})
    return load_task(spec.task, options.task, options.task_options), options


def _dataset_size(task: Task) -> int | None:
    """The number of items in this machine's dataset, for `merge.weighting = "dataset"`; None if it is unknown."""
    from anabranch.workers.tasks.base import SharedTask

    try:
        if not isinstance(task, SharedTask):
            return None
        return len(task.dataset())
    except Exception as error:  # A custom task's `batches` may work on a machine where its `dataset` does not.
        log.warning("the dataset size is not reported: %s", error)
        return None


def _global_batch(
    session: Session, task: Task, batch: int, options: MemberOptions, trace: TrainingTrace | None
) -> TaskJob | None:
    """Share the task's batch with the other workers, if the run asks for that. `--batch` keeps a worker's own."""
    from anabranch.engines.job_worker.task_job import TaskJob
    from anabranch.workers.tasks.base import SharedTask

    if (
        session.stopped
        or options.own_data
        or not isinstance(task, SharedTask)
        or not session.settings.job.global_batch
    ):
        return None
    if options.batch is None:
        log.info("the batch of %d is divided among the workers by their speed (job.global_batch)", task.batch)
    else:
        log.warning("--batch %s: this worker's steps stay that size, outside the run's global batch", options.batch)
    if trace is None:
        shards = task.dataset()
    else:
        shards = Noted(task.dataset(), trace)
    return TaskJob(session, shards, task.batch, None if options.batch is None else batch)


def _source(
    session: Participation, task: Task, seed: int, batch: int, trace: TrainingTrace | None, *, own: bool
) -> Iterator[Any]:
    """Iterate over assigned ranges of a shared dataset, or over the task's own batches."""
    from anabranch.workers.tasks.base import SharedTask

    if not own and isinstance(task, SharedTask):
        shards = task.dataset()
        return session.batches(shards if trace is None else Noted(shards, trace), batch)
    if trace is not None:
        trace.note("seeded", seed)
    return session.batches(task.batches(seed, session.name))


def _or_own_library(assigned: Iterator[Any], own: Callable[[], Iterator[Any]]) -> Iterator[Any]:
    """Fall back to sampling, since ranges of one Python version's standard library mean nothing in another's."""
    try:
        yield from assigned
        return
    except DatasetMismatch:
        log.warning(
            "the run names no data, and this Python's standard library differs from the other workers' text: "
            "sampling it as with --own-data, which does not count towards data.epochs. Pass --data if they use "
            "other files"
        )
    yield from own()


def _train(
    session: Participation,
    task: Task,
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterator[Any],
    ending: Ending,
    trace: TrainingTrace | None,
    learning_rate: Callable[[], float],
) -> None:
    from anabranch.frontends.task_runner.fit import Speedometer

    speed = Speedometer()
    model.train()
    while not ending() and (batch := next(batches, None)) is not None:
        rate = learning_rate() * session.warmup_factor
        if trace is not None:
            trace.note("step", rate)
        loss = train_step(task, model, optimizer, batch, rate)
        session.step(tokens=batch.tokens, loss=loss)
        speed.step(batch.tokens)


def train_step(
    task: Task, model: torch.nn.Module, optimizer: torch.optim.Optimizer, batch: Any, rate: float
) -> torch.Tensor:
    """Make one step of the inner optimizer at this learning rate, and return the loss."""
    from anabranch.workers.tasks.gradients import compute_gradients

    for group in optimizer.param_groups:
        group["lr"] = rate
    loss = compute_gradients(task, model, batch.to(next(model.parameters()).device))
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
    return loss


def run_evaluator(url: RunUrl, options: MemberOptions, ending: Ending) -> None:
    """Measure held-out loss of the global model until the run stops or `ending` is set."""
    name = name_for(url, options.name, "evaluator")
    Identity(name, options.label)
    record = read_run_record(url)
    spec = record.spec
    options = pin_revision(record, options)
    options = prepare(url, spec, options, evaluates=True)
    from anabranch.workers.evaluator import evaluate, measures_of
    from anabranch.workers.session import Session

    processes.lower_priority()  # An evaluator gives way to workers on the same machine.
    task, model, device = build(spec, options)
    measures = measures_of(task, model)
    session = Session(url, model, name=name, label=options.label, role="evaluator", device=device, measures=measures)
    with session:
        ending.session = session
        ending.joined = True
        if options.prompt is None:
            show = None
        else:
            show = partial(_show_sample, task, model, options)
        evaluate(session, task, model, every_s=options.every_s, ending=ending, on_measured=show)
        session.close(ending.reason or session.stopped or "done", drain_s=ending.left_s)


def _show_sample(task: Task, model: torch.nn.Module, options: MemberOptions, tokens: int) -> None:
    from anabranch.workers.evaluator import SAMPLE_TOKENS
    from anabranch.workers.export.sample import continue_text

    prompt = options.prompt or ""
    try:
        text = continue_text(task, model, prompt, SAMPLE_TOKENS, options.temperature)
    except RuntimeError as error:  # the logits overflowed; a later version may recover
        log.warning("the global model cannot generate text after %s tokens: %s", f"{tokens:,}", error)
        return
    log.info("the global model continues %r: %r", prompt, text)
    if options.samples is not None:
        try:
            with options.samples.open("a", encoding="utf-8") as file:
                file.write(json.dumps({"tokens": tokens, "prompt": prompt, "text": text}) + "\n")
        except OSError as error:  # such as a full disk; the next write may succeed
            log.warning("%s: could not save the sample: %s", options.samples, error.strerror)


def _trace(spec: RunSpec, options: MemberOptions, device: str) -> TrainingTrace | None:
    import torch

    if options.trace is None:
        return None
    if options.warm_start:
        raise UsageError("--diary with --warm-start: a training trace omits the peer's optimizer state; choose one")
    about = {
        "spec": spec.model_dump(mode="json"),
        "task": options.task,
        "options": options.task_options,
        "device": device,
        "threads": torch.get_num_threads(),
        "torch": torch.__version__,
    }
    return TrainingTrace(options.trace, options.name or "", about)


def build(spec: RunSpec, options: MemberOptions) -> tuple[Task, torch.nn.Module, str]:
    """Return the task, a new model and a description of its device."""
    import torch

    from anabranch.frontends.task_runner.fit import prepare_device

    device, description = prepare_device(options.device, options.threads)
    task = load_task(spec.task, options.task, options.task_options)
    torch.manual_seed(spec.seed)
    return task, task.build_model(device), description


def _run_synthetic(url: RunUrl, options: MemberOptions, ending: Ending, *, can_init: bool) -> None:
    from anabranch.workers.member.synthetic import SyntheticWorker

    def joined() -> None:
        ending.joined = True

    worker = SyntheticWorker(url, options.name or "", can_init=can_init, serving=options.serving)
    with exposed(worker.client.figures, options.metrics_host, options.metrics_port):
        leaving = worker.run(ending, drain_s=lambda: ending.left_s, reason=lambda: ending.reason, on_joined=joined)
        run_async(leaving)
