"""Joins the job of an unchanged loop, in the middle of its first optimizer step."""

from __future__ import annotations

from collections.abc import Sized
from dataclasses import replace
from typing import Any, NamedTuple, NoReturn

import torch
from torch.utils.data import DataLoader

from anabranch.engines.departure import UNFINISHED
from anabranch.engines.facts import JobFacts
from anabranch.engines.method import Method, choose_method, setting_of
from anabranch.engines.optimizer.response import OptimizerResponse, response_of, summarize
from anabranch.engines.recipe_check import RecipeCheck
from anabranch.engines.selection import JobChoice, choice_of, join_job
from anabranch.engines.verification import check_joined
from anabranch.errors import UsageError
from anabranch.frontends.unchanged_loop.evidence.obstacles import (
    has_started_for_equal_workers,
    obstacle_of_earlier_start,
)
from anabranch.frontends.unchanged_loop.link import RunLink
from anabranch.frontends.unchanged_loop.membership import returning
from anabranch.frontends.unchanged_loop.membership.pauses import writing_weights
from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.slicing.slices import SliceLimits, limits_for
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.frontends.unchanged_loop.tracking.registry import Trained, parameters_of
from anabranch.hook.brief import brief_run
from anabranch.hook.options import note_unfinished, with_launch_options
from anabranch.identity.script import Script
from anabranch.queue.protocol.messages import Capacity, JobRecipe, JobStatus, ScriptPace
from anabranch.workers.common.notes import rank_and_size, show
from anabranch.workers.model.selection import declared_names
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.participation import Participation

LEAD_TIMEOUT_S = 3600.0  # The lead worker's model may have to cross a slow link.


class Admitted(NamedTuple):
    """The session and job settings of a worker that has joined. With fixed step factors, `responses` is None."""

    session: Participation
    controls: Controls
    link: RunLink
    facts: JobFacts
    limits: SliceLimits
    responses: list[OptimizerResponse | None] | None
    scales_clipping: bool
    seed: int  # the same on all workers
    choice: JobChoice
    examples: int  # of its dataset
    recipe_check: RecipeCheck
    grain: int = 1  # of its parts in lockstep
    has_whole_steps: bool = False  # In lockstep, every replica's script gets all examples of each.
    may_start_in_lockstep: bool = False  # A second start would let all workers compute the same values.
    lockstep: JobRecipe | None = None  # the job's recipe, if that begins in lockstep
    local_because: str = ""  # why this worker needs local steps nevertheless
    resumed_steps: int = 0  # of this job, which the script's checkpoint has
    data_files: dict[str, str] | None = None  # keyed digests, if the outline does not describe the script's data

    @property
    def divides_calls(self) -> bool:
        """Whether the job begins in lockstep with whole steps, in which the workers may divide the model's calls."""
        return self.lockstep is not None and self.has_whole_steps and self.grain < self.lockstep.step_items


def admit(
    trained: Trained,
    source: LoaderPass | None,
    batch: int,
    loss: str,
    pace: ScriptPace,
    batches: BatchTracker,
    *,
    follows_lead: bool,
) -> Admitted:
    """Join the script's job.

    `source` is None for a loop without a loader, and `loss` is "" unless the batches may be sliced. A worker
    `follows_lead` if its script has loaded other weights than the lead worker's, with which the job must begin.

    Raises `UsageError` if the script cannot be a worker, and `SystemExit` if it comes too late.
    """
    if rank_and_size()[1] > 1:
        raise UsageError(
            "the script has started several ranks, but each worker of an unchanged loop is one process: start it for "
            "one GPU, and let `anabranch launch --on` or --per-gpu start a worker on each"
        )
    if with_launch_options(own_data=False)["own_data"]:
        raise UsageError("--own-data: all workers of an unchanged loop need the same data, so use `anabranch.share`")
    files = None if _is_described(source) else returning.keyed_data_files()
    start = returning.start_of(trained, files, has_loader=source is not None)
    script = replace(_script_of(trained, source, batch, loss, start), has_own_weights=not follows_lead)
    options: dict[str, Any] = {"also_sync": _frozen_for_now(trained), "float32_base": True}
    if follows_lead:
        options |= {"can_init": False, "timeout_s": LEAD_TIMEOUT_S}
    note_unfinished(is_unfinished=True)
    with writing_weights([*trained.model.parameters(), *trained.model.buffers()]):
        session = join_job(None, trained.model, trained.optimizers, script, **options)
        try:
            steps = returning.confirmed_steps(start, session._on_rank_0(lambda controls: controls))
            pace = pace.model_copy(update={"position": pace.position + steps})
            admitted = _enter(session, trained, script, source, pace, batches)
            return admitted._replace(resumed_steps=steps, data_files=files)
        except BaseException as error:
            session.__exit__(type(error), error, None)
            raise


def _script_of(trained: Trained, source: LoaderPass | None, batch: int, loss: str, start: returning.Start) -> Script:
    loader = _loader_to_describe(source, batch)
    seed = torch.initial_seed()
    # Positions count from the job's start, so a worker that has resumed fits in only if its place is known.
    state = {"the optimizer's state at the first step": "loaded" if returning.has_resumed(trained) else "empty"}
    return Script(
        loader,
        steps=0,
        seed=seed % 2**31,
        is_seeded=seed < 2**32,
        is_unchanged_loop=True,
        strict=True,
        options={"loss_type": loss} if loss else {},
        start=start.steps,
        takes_over=start.takes_over,
        configuration={} if start.steps else state,
    )


def _is_described(source: LoaderPass | None) -> bool:
    """Whether the script's outline can describe its examples."""
    return source is not None and not source.is_stream and isinstance(source.dataset, Sized)


def _loader_to_describe(source: LoaderPass | None, batch: int) -> DataLoader[Any]:
    """The script's own loader may be gone, or may hold a running iterator, which differs between machines.

    Reading a stream would consume it, and a stream that is being read has the state of this machine.
    """
    if source is None or not _is_described(source):
        nothing: Any = [0]
        return DataLoader(nothing, batch)
    dataset: Any = source.dataset
    loader = DataLoader(dataset, batch, collate_fn=source.collate_fn)
    loader.num_workers = source.processes
    return loader


def _frozen_for_now(trained: Trained) -> list[Any]:
    """A GAN may freeze one network while the other steps. The user's own patterns are kept."""
    frozen: list[Any] = list(declared_names(trained.model, None))
    in_model = set(map(id, trained.model.parameters()))
    for optimizer in trained.optimizers:
        parameters = parameters_of(optimizer)
        if not any(parameter.requires_grad for parameter in parameters):
            frozen += [parameter for parameter in parameters if id(parameter) in in_model]
    return frozen


def _needs_own_steps(controls: Controls, check: RecipeCheck) -> bool:
    """Such a script gets lockstep even if its steps stay whole. An earlier start or another worker may know that."""
    job = controls.client.job
    return has_started_for_equal_workers() or bool(check.doubt()) or (job is not None and job.recipe.lockstep)


def _obstacles(controls: Controls, trained: Trained, *, fits_lockstep: bool, are_equal: bool) -> dict[str, bool]:
    """List the reasons against lockstep that show in the first step. Each completes "the script …"."""
    assert controls.store is not None
    synchronized = set(map(id, controls.store.parameters))
    optimized = (one for optimizer in trained.optimizers for one in parameters_of(optimizer))
    return {
        "has a single batch in each step, which must stay whole": not fits_lockstep,
        "trains a tensor outside its model": any(p.requires_grad and id(p) not in synchronized for p in optimized),
        "must compute all of its batches": obstacle_of_earlier_start() is not None and not are_equal,
    }


def _enter(
    session: Participation,
    trained: Trained,
    script: Script,
    source: LoaderPass | None,
    pace: ScriptPace,
    batches: BatchTracker,
) -> Admitted:
    batch = script.loader.batch_size
    controls = session._on_rank_0(lambda controls: controls)
    incarnation = controls.client.current
    if incarnation is None:
        _give_up(session.stopped)
    settings = incarnation.settings
    are_equal = has_started_for_equal_workers() and batches.allows_whole_steps
    limits = limits_for(
        batch,
        trained.model,
        settings.job.micro_batch,
        has_known_loss=bool(script.options) and not are_equal,
        has_own_batches=source is not None and source.has_own_batches,
    )
    responses = [response_of(optimizer) for optimizer in trained.optimizers]
    grain = limits.even_part if batches.takes_one_at_a_time and pace.accumulation == 1 else batch
    if are_equal:
        grain = batch * pace.accumulation
    recipe_check = RecipeCheck(controls, trained.model, trained.optimizers)
    has_whole_steps = grain >= batch * pace.accumulation
    fits_lockstep = not has_whole_steps or (batches.allows_whole_steps and _needs_own_steps(controls, recipe_check))
    method = choose_method(controls, _obstacles(controls, trained, fits_lockstep=fits_lockstep, are_equal=are_equal))
    brief_run.note(grain=grain)
    if has_whole_steps and batches.takes_one_at_a_time and pace.accumulation == 1:
        grain = limits_for(batch, trained.model, settings.job.micro_batch).even_part  # for `division/`
    own = _recipe_of(script, pace, method, responses, measures_rates=settings.measures_rates)
    link = RunLink(controls)
    examples = max(1, len(script.loader.dataset))
    status = _enter_job(session, link, own, limits, pace, examples)
    lockstep = status.recipe if status.recipe.lockstep else None
    if lockstep is None and not recipe_check.doubt():
        _warn_of_uncorrected_steps(trained, responses if settings.measures_rates else [])
    facts = JobFacts(controls)
    choice = choice_of(session)
    check_joined(session, script, choice, facts, own, status, {})
    return Admitted(
        session,
        controls,
        link,
        facts,
        limits,
        responses if status.recipe.averaged else None,
        settings.job.scale_clipping,
        status.recipe.seed,
        choice,
        examples,
        recipe_check,
        grain,
        has_whole_steps,
        batches.allows_whole_steps and obstacle_of_earlier_start() is None and setting_of(controls) != "local",
        lockstep,
        _reason_against(method, own, status.recipe),
    )


def _recipe_of(
    script: Script,
    pace: ScriptPace,
    method: Method,
    responses: list[OptimizerResponse | None],
    *,
    measures_rates: bool,
) -> JobRecipe:
    """Describe the job that this script would declare."""
    return JobRecipe(
        steps=0,
        batch=script.loader.batch_size,
        seed=script.seed,
        averaged=measures_rates and all(responses),
        sliced=True,
        response=summarize(responses) if measures_rates else "",
        plain=measures_rates,
        accumulation=pace.accumulation,
        **method._asdict(),
    )


def _enter_job(
    session: Participation, link: RunLink, own: JobRecipe, limits: SliceLimits, pace: ScriptPace, examples: int
) -> JobStatus:
    """Declare or join the job, and return its status. Raises like `admit` if this script cannot train in it."""
    pace = pace.model_copy(update={"expected_batches": max(1, pace.position)})
    link.enter(own, Capacity(least=limits.least, most=own.batch, grain=limits.grain, pace=pace), examples)
    status = link.job
    if status is None or session.stopped or status.stage != "training":
        _give_up(session.stopped)
    if status.recipe.batch != own.batch:
        raise UsageError(
            f"the batch is {own.batch:,} here and {status.recipe.batch:,} in the job: they must be equal"
        )
    return status


def _reason_against(method: Method, own: JobRecipe, job: JobRecipe) -> str:
    if not method.lockstep:
        return method.method_reason
    return "" if own.accumulation == job.accumulation else "the workers differ in their accumulation"


def _warn_of_uncorrected_steps(trained: Trained, responses: list[OptimizerResponse | None]) -> None:
    if not all(responses):
        uncorrected = trained.optimizers[responses.index(None)]
        show(
            f"the steps of {type(uncorrected).__name__} cannot be scaled, so the workers can only divide each step's "
            "examples, by accumulation or with --loss. They may learn more slowly per step than one. Compare the loss"
        )
    if any(getattr(module, "sparse", False) is True for module in trained.model.modules()):
        show(
            "the noise of sparse gradients is not measured, so an optimizer such as Adagrad gets no correction for "
            "a share of each step's examples. The workers may learn more slowly per step than one. Compare the loss"
        )


def _give_up(reason: str | None) -> NoReturn:
    """The job's model would not help, since the script would go on to train it for all of its steps."""
    show(f"this script comes too late ({reason or 'the job is finished'}). The other workers have the job's files")
    raise SystemExit(UNFINISHED)
