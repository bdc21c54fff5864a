"""Admits a script to the run's job, or says how it differs from that job."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable
from typing import Any

from anabranch.errors import DatasetMismatch, UsageError
from anabranch.identity.script import Script
from anabranch.identity.trials.independence import Trial
from anabranch.job.facts import JobFacts
from anabranch.job.host_client import JobLink
from anabranch.job.loss_checks import LossChecks
from anabranch.job.optimizer.fixed_scaling import can_boost
from anabranch.job.optimizer.rates import RateComparison
from anabranch.job.optimizer.response import Response, response_of
from anabranch.job.optimizer.scaling import Scaling
from anabranch.job.selection import choice_of
from anabranch.job.splitting import Splitting, by_groups, choose
from anabranch.job.verification import check_joined, check_order
from anabranch.launch.hook.options import launched
from anabranch.queue.protocol.messages import JobRecipe, JobStatus
from anabranch.spec import RunSpec
from anabranch.workers.common.notes import rank_and_size, show
from anabranch.workers.model.optimizer_copies import inner
from anabranch.workers.sampling.groups import Groups
from anabranch.workers.sampling.order import BatchOrder, is_stream, plain_loader
from anabranch.workers.sampling.sources import BatchSource, DatasetSource
from anabranch.workers.sampling.streams import StreamSource
from anabranch.workers.session.controls import Controls
from anabranch.workers.session.participation import Participation

log = logging.getLogger("anabranch.worker")

AVERAGING_SCHEMA = 8  # the first message schema with `JobRecipe.averaged`
GROUPS_SCHEMA = 9  # and the first whose workers know jobs of prompts
AHEAD_STEPS = 2  # by which any checkpoint may be ahead of the job


class Admission:
    """All ranks construct it together. Only rank 0 has `facts`, a `link` and `rates`."""

    facts: JobFacts
    link: JobLink | None = None  # None also if the run has stopped
    rates: RateComparison | None = None  # None also if this script's steps are not the job's
    loss_checks: LossChecks | None = None  # None unless only trials show that micro-batches may be divided
    scales_clipping = False

    def __init__(self, session: Participation, script: Script) -> None:
        self._session = session
        self._script = script
        self._choice = choice_of(session)
        self._strict = script.strict and not self._choice.is_forced
        lead = session._on_rank_0
        least = 1
        existing, start = lead(self._look)
        setting = lead(lambda controls: _settings(controls).job.micro_batch)
        groups = self._groups(existing, setting)
        self.groups = groups
        reuse = groups.reuse if groups else 1
        self.reuse = reuse
        source = self._source(existing)
        self.source = source
        self._own = JobRecipe(
            steps=-(-script.steps // reuse),
            batch=groups.batch if groups else source.micro * script.accumulation,
            epoch_steps=script.epoch_steps // reuse,
            start=start // reuse,
            seed=script.order_seed,
        )
        if session.stopped is None:
            self.scales_clipping = lead(lambda controls: _settings(controls).job.scale_clipping)
            splitting = self._splitting(setting)
            self.loss_checks = splitting.checks
            least = splitting.least
            lead(lambda controls: self._enter(controls, splitting))
        self.status = lead(lambda controls: controls.client.job)
        self.recipe = self._own if self.status is None else self.status.recipe
        if isinstance(source, DatasetSource) and not script.own_data:
            source.order.follow(lead(lambda _: self.facts.agree("order", source.order.style)))
        data = source.begin(self.recipe, least)
        if self.status is not None:
            lead(lambda _: self._compare(data))

    def _look(self, controls: Controls) -> tuple[JobStatus | None, int]:
        """Return the run's job, and the step of the run's initial weights, at which a new job would begin."""
        self.facts = JobFacts(controls)
        if controls.initial_step is None:
            start = self._script.start
        else:
            start = controls.initial_step
        if (
            controls.client.job is None
            and start + AHEAD_STEPS < self._script.start
            and launched()
            and not self._choice.is_forced
        ):
            raise UsageError(
                f"this script resumes from a checkpoint of step {self._script.start:,}, but another worker has given "
                "the run other weights. To continue from the checkpoint, start a new run (`anabranch up --dir NEW`) "
                "and this script first"
            )
        return controls.client.job, min(start, self._script.steps)

    def _groups(self, existing: JobStatus | None, setting: str) -> Groups | None:
        """Return the script's groups, if the job counts prompts. Before release 0.11, every job counted rows."""
        groups = self._script.groups
        if groups is None:
            return None
        schema = self._session._on_rank_0(_schema)  # An older run may have workers that would read prompts as rows.
        counts_prompts = schema >= GROUPS_SCHEMA and (groups.is_known or setting == "divide")
        rows = BatchOrder(plain_loader(self._script.loader), rank_and_size()[1]).micro * rank_and_size()[1]
        if existing is not None and existing.recipe.batch in (groups.batch, rows * self._script.accumulation):
            counts_prompts = existing.recipe.batch == groups.batch
        if not counts_prompts and groups.reuse > 1:
            raise UsageError(
                f"{groups.reuse} optimizer steps train on each generation, and this trainer has its own code for "
                "that: let steps_per_generation × num_iterations divide gradient_accumulation_steps. If it treats "
                "each prompt's completions apart from the others, start the host with --set job.micro_batch=divide"
            )
        return groups if counts_prompts else None

    def _source(self, existing: JobStatus | None) -> BatchSource:
        script = self._script
        plain = plain_loader(self._script.loader)
        rank, ranks = rank_and_size()
        own_seed = self._session.data_seed if script.own_data else None
        if self._choice.stream is not None:
            return self._choice.stream
        if self.groups is not None:  # Every rank loads all prompts of a step, and keeps its share of their rows.
            order = BatchOrder(self.groups.loader, 1)
            order.check(script.seed, at_least=1)
            prompts = DatasetSource(self.groups.loader, order, 0, 1, own_seed)
            prompts.unit = "prompt"
            return prompts
        if is_stream(plain):
            examples = (plain.batch_size or 1) * ranks
            return StreamSource(script.loader, examples, own_seed=own_seed, limit=script.epoch_batches or None)
        # Release 0.5 counted the batches of every subclass of BatchSampler as single items.
        in_batches = existing is not None and existing.recipe.batch == ranks * script.accumulation
        order = BatchOrder(plain, ranks, script.limit, subclasses=not in_batches or _batch_size(plain) == 1)
        order.check(script.seed, at_least=(script.epoch_batches - 1) * ranks * order.micro + 1)
        return DatasetSource(plain, order, rank, ranks, own_seed)

    def _splitting(self, setting: str) -> Splitting:
        script = self._script
        if self.groups is not None:
            return by_groups(self.groups, setting)
        divisible: bool | Callable[[], bool] | LossChecks = False
        if not isinstance(script.divisible, Trial):
            divisible = script.divisible
        elif isinstance(self.source, DatasetSource):
            divisible = LossChecks(script.divisible, self.source.order, script.steps, self._on_rank_0)
        model = self._session._model
        return choose(self.source, self._own.batch, model, setting, divisible, whole_steps=script.whole_steps)

    def _on_rank_0(self, work: Callable[[], Any]) -> Any:
        return self._session._on_rank_0(lambda _: work())

    def _enter(self, controls: Controls, splitting: Splitting) -> None:
        source = self.source
        sizes = splitting.sizes()
        own_data = self._script.own_data
        settings = _settings(controls)
        optimizers = [inner(optimizer) for optimizer in self._session._optimizers]
        responses = [response_of(optimizer) for optimizer in optimizers]
        may_average = settings.measures_rates and not own_data and _schema(controls) >= AVERAGING_SCHEMA
        recipe = self._own.model_copy(update={"averaged": may_average and bool(responses) and all(responses)})
        self.link = JobLink(controls, recipe, sizes, source.size, source.fingerprint(), own_data=own_data)
        self.link.planner.boosts = (
            settings.job.rate_boost
            and not own_data  # Larger steps on different data would drift further apart.
            and controls.store is not None
            and can_boost(self._session._optimizers, controls.store.parameters)
        )
        try:
            status = self._admit(self.link)
        except DatasetMismatch as error:
            if not isinstance(source, StreamSource) or "fingerprint" not in str(error):
                raise
            raise DatasetMismatch(
                f"the job does not read a stream in micro-batches of {source.examples} examples: every worker needs "
                "the first worker's stream and batch size (per device, times the devices), or --own-data"
            ) from None
        if status is not None and status.stage == "training":
            if self.reuse == 1:
                steps = status.recipe.steps
            else:
                steps = self._script.steps
            show(
                splitting.describe(
                    status.recipe.model_copy(update={"steps": steps}),
                    source.unit,
                    others=len(status.incarnations) - 1,
                )
            )
            if may_average and not all(responses):
                show(
                    f"the steps of {type(optimizers[responses.index(None)]).__name__} cannot be corrected for a "
                    "divided batch, so several workers may learn more slowly per step than one. Compare the loss"
                )
        if status is not None and status.recipe.averaged:
            batch = status.recipe.batch
            earlier = self._script.start // self.reuse
            self.link.scalings = [Scaling(response or Response(), batch, earlier) for response in responses]

    def _admit(self, link: JobLink) -> JobStatus | None:
        try:
            return link.admission()
        except DatasetMismatch as error:  # An earlier release's job has a digest of its data, which this names.
            if isinstance(self.source, DatasetSource):
                earlier = self.source.order.fingerprint()
            else:
                earlier = ""
            if not earlier or f"({earlier[:12]})" not in str(error):
                raise DatasetMismatch(re.sub(r" \((fingerprint )?0+\)", "", str(error))) from None
        link.ask_again(earlier)
        return link.admission()

    def _compare(self, data: dict[str, Any]) -> None:
        assert self.status is not None
        own = self._own
        recipe = self.recipe
        facts = self.facts
        finished = self.status.stage == "trained"
        check_joined(self._session, self._script, self._choice, facts, own, self.status, data)
        if isinstance(self.source, DatasetSource) and not self._script.own_data:
            check_order(facts, self.source.order, recipe.seed)
        if not finished and not math.isclose(own.steps * own.batch, recipe.steps * recipe.batch, rel_tol=0.05):
            log.warning(
                "the run's job has %s, and this script asks for %s: the run's job applies, and this script's "
                "schedule is stretched to it",
                *(f"{side.steps:,} steps with a batch of {side.batch:,}" for side in (recipe, own)),
            )
        step = int(self.status.done / recipe.batch * own.steps / recipe.steps) * self.reuse
        if (own.steps, own.batch) == (recipe.steps, recipe.batch):
            self.rates = RateComparison(facts, self._script.steps, step, strict=self._strict)
        if not finished and self.link is not None:
            self._check_checkpoint(step)

    def _check_checkpoint(self, step: int) -> None:
        """A checkpoint of this job is ahead of it if its worker died with unmerged work."""
        start = self._script.start
        point = round(start * self.recipe.steps / self._own.steps)
        is_first = point // self.reuse == self.recipe.start
        if start <= step + AHEAD_STEPS * self.reuse or is_first or self.facts.known(f"checkpoint at {point}"):
            return
        problem = f"this script resumes from a checkpoint of step {start:,}, but the job is at step {step:,}"
        if self._strict and self.facts.are_shared:
            raise UsageError(
                f"{problem} and has not saved that checkpoint. To join this job, start the script without resuming. "
                "To continue from the checkpoint, start a new run (`anabranch up --dir NEW`) and this script first"
            )
        log.warning("%s: its schedule waits there until the job has caught up", problem)


def _batch_size(loader: Any) -> int | None:
    return getattr(loader.batch_sampler, "batch_size", None)


def _schema(controls: Controls) -> int:
    incarnation = controls.client.current
    if incarnation is None:
        return 0
    return incarnation.record.schema


def _settings(controls: Controls) -> RunSpec:
    incarnation = controls.client.current
    if incarnation is None:
        return RunSpec()
    return incarnation.settings
