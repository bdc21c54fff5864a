"""Admits a script to the run's job, or says how it differs from that job."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch.optim import LBFGS

from anabranch.engines.facts import JobFacts
from anabranch.engines.host_client import HostClient
from anabranch.engines.job_worker.stateful_source import StatefulSource
from anabranch.engines.loss_checks import LossChecks
from anabranch.engines.method import choose_method
from anabranch.engines.optimizer import stride_evidence
from anabranch.engines.optimizer.fixed_scaling import can_boost
from anabranch.engines.optimizer.rate_checks import RateComparison
from anabranch.engines.optimizer.response import OptimizerResponse, response_of, summarize
from anabranch.engines.optimizer.scaling import Scaling
from anabranch.engines.remedies import how_to_set
from anabranch.engines.selection import choice_of
from anabranch.engines.splitting import Splitting, choose_splitting, split_by_groups
from anabranch.engines.verification import check_joined, check_order
from anabranch.errors import DatasetMismatch, UsageError
from anabranch.hook.brief import brief_run
from anabranch.hook.options import launched
from anabranch.identity.script import Script
from anabranch.inspection.captured_values import CapturedValues
from anabranch.queue.protocol.messages import JobRecipe, JobStatus
from anabranch.spec import RunSpec
from anabranch.trials.counters import CounterWatch, counter_in
from anabranch.trials.dataset_reads import is_stateful
from anabranch.trials.independence import Examples, LossTrial
from anabranch.workers.common.notes import rank_and_size, show
from anabranch.workers.model.optimizer_copies import inner
from anabranch.workers.sampling.groups import Groups
from anabranch.workers.sampling.order import BatchOrder, is_stream, plain_loader
from anabranch.workers.sampling.sources import BatchSource, DatasetSource
from anabranch.workers.sampling.streams import StreamSource
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.participation import Participation

log = logging.getLogger("anabranch.worker")

START_FACT = "start before the move"  # A new host begins the job at a later step (`moving.py`).
MAX_STEPS_AHEAD = 2  # Any checkpoint may be this far ahead of the job.


class Admission:
    """Enters the run's job, or raises an error that says how the script differs from it.

    All ranks construct it together. The constructor reads the run's job, opens the script's data, decides how finely
    a batch may be divided, asks the run for a part of the batch, and finally compares the script with the job.

    Attributes:
        choice: How the script has come to the job.
        recipe: The job's length and batch, which are those of its first worker.
        is_lockstep: Whether this worker begins in lockstep.
        status: The job as it was at the admission, or None if the run has none.
        source: Loads the script's examples by their positions in the job.
        groups: How the script groups its rows by prompt, if the job counts prompts.
        steps_per_generation: The optimizer steps that train on one generation. It is 1 unless there are `groups`.
        facts: The job's facts. Only rank 0 has this attribute.
        splitting: The sizes that this worker's part may have, unless the run has stopped.
        client: The connection to the job on rank 0, unless the run has stopped.
        rates: Compares learning rates on rank 0, if this script has the job's length and batch.
        loss_checks: The checks of the loss, if only they show that micro-batches may be divided.
        scales_clipping: Whether a part of a batch is clipped as the whole batch would be.
        micro_batch_setting: The run's `job.micro_batch`.
    """

    facts: JobFacts
    splitting: Splitting
    client: HostClient | None = None
    rates: RateComparison | None = None
    loss_checks: LossChecks | None = None
    scales_clipping = False

    def __init__(self, session: Participation, script: Script, obstacle: str) -> None:
        """The front end's `obstacle` to lockstep completes "the script …", or is ""."""
        self._session = session
        self._script = script
        self.choice = choice_of(session)
        self._strict = script.strict and not self.choice.is_forced
        on_rank_0 = session._on_rank_0

        existing, start = on_rank_0(self._read_job)
        setting = on_rank_0(lambda controls: _settings(controls).job.micro_batch)
        self.micro_batch_setting = setting
        self.groups = self._groups(existing, setting)
        self.steps_per_generation = self.groups.reuse if self.groups else 1
        self.source = self._open_source(existing)
        obstacles = self._obstacles(obstacle)
        self._method = on_rank_0(lambda controls: choose_method(controls, obstacles))
        self._own_recipe = self._recipe_of_script(start)

        min_part = 1
        if session.stopped is None:
            splitting = self._splitting(setting)
            self.splitting = splitting
            self.loss_checks = splitting.checks
            brief_run.note(grain=splitting.even_part)
            self.scales_clipping = on_rank_0(lambda controls: _settings(controls).job.scale_clipping)
            min_part = splitting.least
            on_rank_0(lambda controls: self._enter(controls, splitting))
        self.status = on_rank_0(lambda controls: controls.client.job)
        self.recipe = self._own_recipe if self.status is None else self.status.recipe
        self.is_lockstep = self._method.lockstep and self.recipe.lockstep
        first_start = on_rank_0(lambda _: self.facts.known(START_FACT)) if self.recipe.start and existing else None
        if first_start is not None:
            self.recipe = self.recipe.model_copy(update={"start": first_start})

        source = self.source
        if isinstance(source, DatasetSource) and not script.own_data:
            style = on_rank_0(lambda _: self.facts.agree("order", source.order.style))
            source.order.follow(style)
        data_description = source.begin(self.recipe, 1 if self.is_lockstep else min_part)
        if self.status is not None:
            on_rank_0(lambda _: self._compare(data_description))

    def _recipe_of_script(self, start: int) -> JobRecipe:
        """Return the recipe that a new job gets from this script."""
        script = self._script
        if self.groups:
            batch = self.groups.batch
        else:
            batch = self.source.micro * script.accumulation
        return JobRecipe(
            steps=math.ceil(script.steps / self.steps_per_generation),
            batch=batch,
            epoch_steps=script.epoch_steps // self.steps_per_generation,
            start=start // self.steps_per_generation,
            seed=script.order_seed,
            **self._method._asdict(),
        )

    def _obstacles(self, of_front_end: str) -> dict[str, bool]:
        """Say for each thing that keeps the workers from dividing a step exactly whether this script does it."""
        optimizers = [inner(optimizer) for optimizer in self._session._optimizers]
        return {
            "trains on its own data": self._script.own_data,
            "generates its examples": self.groups is not None,
            "reads its data as a stream": not isinstance(self.source, DatasetSource),
            "runs in several processes": rank_and_size()[1] > 1,
            "evaluates its loss several times in a step": any(isinstance(one, LBFGS) for one in optimizers),
            of_front_end: bool(of_front_end),
        }

    def _read_job(self, controls: Controls) -> tuple[JobStatus | None, int]:
        """Return the run's job, and the step of the run's initial weights, at which a new job would begin."""
        self.facts = JobFacts(controls)
        if controls.initial_step is None:
            start = self._script.start
        else:
            start = controls.initial_step
        is_ahead = start + MAX_STEPS_AHEAD < self._script.start
        if controls.client.job is None and is_ahead and launched() and not self.choice.is_forced:
            raise UsageError(
                f"this script resumes from a checkpoint of step {self._script.start:,}, but another worker has given "
                "the run other weights. To continue from the checkpoint, start a new run (`anabranch up --dir NEW`) "
                "and this script first"
            )
        return controls.client.job, min(start, self._script.steps)

    def _groups(self, existing: JobStatus | None, setting: str) -> Groups | None:
        """Return the script's groups, if the job counts prompts. An existing job may count rows instead."""
        groups = self._script.groups
        if groups is None:
            return None
        counts_prompts = groups.is_known or setting == "divide"
        ranks = rank_and_size()[1]
        rows = BatchOrder(plain_loader(self._script.loader), ranks).micro * ranks
        if existing is not None and existing.recipe.batch in (groups.batch, rows * self._script.accumulation):
            counts_prompts = existing.recipe.batch == groups.batch
        if not counts_prompts and groups.reuse > 1:
            raise UsageError(
                f"{groups.reuse} optimizer steps train on each generation, and this trainer has its own code for "
                "that: let steps_per_generation × num_iterations divide gradient_accumulation_steps. If it treats "
                f"each prompt's completions apart from the others, {how_to_set('job.micro_batch', 'divide')}"
            )
        return groups if counts_prompts else None

    def _open_source(self, existing: JobStatus | None) -> BatchSource:
        script = self._script
        plain = plain_loader(self._script.loader)
        rank, ranks = rank_and_size()
        own_seed = self._session.data_seed if script.own_data else None
        if self.choice.stream is not None:
            return self.choice.stream
        if self.groups is not None:  # Every rank loads all prompts of a step, and keeps its share of their rows.
            order = BatchOrder(self.groups.loader, 1)
            order.check(script.seed, at_least=1)
            prompts = DatasetSource(self.groups.loader, order, 0, 1, own_seed)
            prompts.unit = "prompt"
            return prompts
        if is_stream(plain):
            examples = (plain.batch_size or 1) * ranks
            return StreamSource(script.loader, examples, own_seed=own_seed, limit=script.epoch_batches or None)
        if script.draws is None and is_stateful(plain.dataset):
            examples = (_batch_size(plain) or 1) * ranks
            return StatefulSource(script.loader, examples, own_seed=own_seed, limit=script.epoch_batches)
        # A stored job may count the batches of a subclass of BatchSampler as single items.
        in_batches = existing is not None and existing.recipe.batch == ranks * script.accumulation
        order = BatchOrder(plain, ranks, script.limit, subclasses=not in_batches or _batch_size(plain) == 1)
        order.check(script.seed, at_least=(script.epoch_batches - 1) * ranks * order.micro + 1)
        return DatasetSource(plain, order, rank, ranks, own_seed)

    def _splitting(self, setting: str) -> Splitting:
        script = self._script
        if self.groups is not None:
            return split_by_groups(self.groups, setting)
        divisible: bool | Callable[[], bool] | LossChecks = False
        if not isinstance(script.divisible, LossTrial):
            divisible = script.divisible
        elif isinstance(self.source, DatasetSource):
            divisible = LossChecks(script.divisible, self.source.order, script.steps, self._on_rank_0)
        model = self._session._model
        return choose_splitting(
            self.source, self._own_recipe.batch, model, setting, divisible, whole_steps=script.whole_steps
        )

    def find_counter(self) -> str | CounterWatch:
        """Describe a count of the script's calls on which its loss or its batches depend, or return "".

        If only real steps can show that, return the watch for them.
        """
        script = self._script
        if script.own_data or script.draws is not None:  # A site makes all calls, and a data function has no order.
            return ""
        loader = plain_loader(script.loader)
        batch = self._trial_batch()
        roots = {"the collator": loader.collate_fn}
        captured = CapturedValues(roots, [loader.dataset])
        # Every worker collates all batches of a stream.
        found = counter_in(torch.nn.Module(), batch, captured) if isinstance(self.source, DatasetSource) else ""
        loss = script.loss
        if not found and (script.has_own_step or (loss is not None and not script.has_standard_loss)):
            model = self._session._model
            roots |= {"the model": model, **script.holds}
            captured = CapturedValues(roots, [loader.dataset, *model.parameters()])
            is_alone = rank_and_size()[1] == 1  # A loss may need all ranks.
            found = counter_in(model, lambda: loss(batch()), captured) if loss is not None and is_alone else None
        return found or (CounterWatch(captured) if found is None or script.has_own_step else "")

    def _trial_batch(self) -> Callable[[], Any]:
        """Return a function that collates the same micro-batch in each call. It reads the dataset only once."""
        source = self.source
        if not isinstance(source, DatasetSource):
            return source.sample
        examples = cache(lambda: Examples(plain_loader(self._script.loader), source.order.first(source.order.micro)))
        return lambda: examples().collate(slice(None))

    def _on_rank_0(self, work: Callable[[], Any]) -> Any:
        return self._session._on_rank_0(lambda _: work())

    def _enter(self, controls: Controls, splitting: Splitting) -> None:
        """Ask the run for a part of the batch. The first worker's request also declares the job."""
        source = self.source
        sizes = splitting.sizes()
        own_data = self._script.own_data
        settings = _settings(controls)
        optimizers = [inner(optimizer) for optimizer in self._session._optimizers]
        responses = [response_of(optimizer) for optimizer in optimizers]
        may_average = settings.measures_rates and not own_data
        is_averaged = may_average and bool(responses) and all(responses)
        summary = summarize(responses) if may_average else ""
        recipe = self._own_recipe.model_copy(
            update={"averaged": is_averaged, "response": summary, "plain": may_average}
        )
        client = HostClient(controls, recipe, sizes, source.size, source.fingerprint(), own_data=own_data)
        client.times.joining_since = self.choice.began_at
        self.client = client
        client.chooser.boosts = (
            not own_data  # Larger steps on different data would drift further apart.
            and controls.store is not None
            and can_boost(self._session._optimizers, controls.store.parameters)
        )
        status = self._await_admission(client)
        if status is None:
            return
        if status.stage == "training":
            self._announce(status, splitting)
            if may_average and not all(responses) and not status.recipe.lockstep:
                uncorrected = optimizers[responses.index(None)]
                show(
                    f"the steps of {type(uncorrected).__name__} cannot be corrected for a "
                    "divided batch, so several workers may learn more slowly per step than one. Compare the loss. "
                    "Workers beyond those that one batch can be divided among save no time"
                )
        if status.recipe.averaged:
            earlier_steps = self._script.start // self.steps_per_generation
            for response in responses:
                client.scalings.append(Scaling(response or OptimizerResponse(), status.recipe.batch, earlier_steps))
        is_plain = is_averaged and len(optimizers) == 1 and self.groups is None and rank_and_size()[1] == 1
        if is_plain and stride_evidence.is_wanted(status.recipe):
            client.stride_evidence = stride_evidence.StrideEvidence(optimizers[0], client.scalings[0].noise)

    def _announce(self, status: JobStatus, splitting: Splitting) -> None:
        recipe = status.recipe
        if recipe.lockstep and not self._method.lockstep:  # The host is about to follow this script.
            recipe = recipe.model_copy(update=self._method._asdict())
        if self.steps_per_generation > 1:  # The user counts optimizer steps, and the recipe counts generations.
            recipe = recipe.model_copy(update={"steps": self._script.steps})
        show(splitting.describe(recipe, self.source.unit, others=len(status.incarnations) - 1))

    def _await_admission(self, client: HostClient) -> JobStatus | None:
        """Return the job, or None if the worker must stop. Raises `DatasetMismatch`."""
        try:
            return client.await_admission()
        except DatasetMismatch:
            refusal = client.chooser.feed.refusal
            if refusal is None:
                raise
        if isinstance(self.source, StreamSource) and refusal.run_fingerprint:
            raise DatasetMismatch(
                f"the job does not read a stream in micro-batches of {self.source.examples} examples: every worker "
                "needs the first worker's stream and batch size (per device, times the devices), or --own-data"
            )
        if isinstance(self.source, DatasetSource) and refusal.run_fingerprint:
            # A stored job may have an unkeyed digest of its data. Ours is sent only if the run has the same.
            fingerprint = self.source.order.fingerprint()
            if fingerprint.startswith(refusal.run_fingerprint):
                client.ask_again(fingerprint)
                return client.await_admission()
        raise DatasetMismatch(refusal.text)

    def _compare(self, data: dict[str, Any]) -> None:
        """Compare the script with the job that has admitted it. `data` describes its dataset."""
        assert self.status is not None
        own = self._own_recipe
        recipe = self.recipe
        facts = self.facts
        finished = self.status.stage == "trained"
        check_joined(self._session, self._script, self.choice, facts, own, self.status, data)
        if isinstance(self.source, DatasetSource) and not self._script.own_data:
            check_order(facts, self.source.order, recipe.seed)
        if not finished and not math.isclose(own.steps * own.batch, recipe.steps * recipe.batch, rel_tol=0.05):
            log.warning(
                "the run's job has %s, and this script asks for %s: the run's job applies, and this script's "
                "schedule is stretched to it",
                _length_of(recipe),
                _length_of(own),
            )
        step = int(self.status.done / recipe.batch * own.steps / recipe.steps) * self.steps_per_generation
        if (own.steps, own.batch) == (recipe.steps, recipe.batch):
            self.rates = RateComparison(facts, self._script.steps, step, strict=self._strict)
        if not finished and self.client is not None:
            self._check_checkpoint(step)

    def _check_checkpoint(self, step: int) -> None:
        """A checkpoint of this job is ahead of it if its worker died with unmerged work."""
        start = self._script.start
        job_step = round(start * self.recipe.steps / self._own_recipe.steps)
        if start <= step + MAX_STEPS_AHEAD * self.steps_per_generation:
            return
        began_the_job = job_step // self.steps_per_generation == self.recipe.start
        if began_the_job or self.facts.known(f"checkpoint at {job_step}"):
            return
        problem = f"this script resumes from a checkpoint of step {start:,}, but the job is at step {step:,}"
        if self._strict and self.facts.are_shared:
            raise UsageError(
                f"{problem} and has not saved that checkpoint. To join this job, start the script without resuming. "
                "To continue from the checkpoint, start a new run (`anabranch up --dir NEW`) and this script first"
            )
        log.warning("%s: its schedule waits there until the job has caught up", problem)


def _length_of(recipe: JobRecipe) -> str:
    return f"{recipe.steps:,} steps with a batch of {recipe.batch:,}"


def _batch_size(loader: Any) -> int | None:
    return getattr(loader.batch_sampler, "batch_size", None)


def _settings(controls: Controls) -> RunSpec:
    incarnation = controls.client.current
    if incarnation is None:
        return RunSpec()
    return incarnation.settings
