"""Compares a script with the job that it has joined, through the job's facts. It runs on rank 0.

A host has compared most scripts before. The order of the data is known only now, and a run without a host or a loop
over `anabranch.Job` has had no comparison at all.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from anabranch.engines.facts import JobFacts
from anabranch.engines.refusal import refuse
from anabranch.engines.selection import JobChoice
from anabranch.errors import DatasetMismatch, MalformedMessage, UsageError
from anabranch.hook.options import launched
from anabranch.identity.comparison import ScriptDifference, decisive, differences, named, remedy
from anabranch.identity.configuration import optimizer_settings
from anabranch.identity.disclosure.keys import script_key, users_key
from anabranch.identity.disclosure.outlines import Sealer, sealed, sealed_description
from anabranch.identity.outline import outline_of
from anabranch.identity.script import Script
from anabranch.inspection.machine import short_digest
from anabranch.queue.protocol.host import VISIT_BYTES, Outline
from anabranch.queue.protocol.messages import FACT_LIMIT, JobRecipe, JobStatus
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.sampling.order import BatchOrder
from anabranch.workers.session.participation import Participation

log = logging.getLogger("anabranch.worker")

_PART_BYTES = FACT_LIMIT // 2


def check_joined(
    session: Participation,
    script: Script,
    choice: JobChoice,
    facts: JobFacts,
    own: JobRecipe,
    job: JobStatus,
    data: Mapping[str, Any],
) -> None:
    """Raise `UsageError` if the script must not train in this job. `data` is its source's description."""
    settings = optimizer_settings(session._optimizers) | dict(script.settings)
    ours, first = _descriptions(facts, data)
    theirs = brief_outline(job.recipe, facts.agree("settings", settings), first)
    found = differences(brief_outline(own, settings, ours), theirs, "the job")
    sealer = choice.sealer
    if sealer is None and launched() is not None:  # The model has the run's weights by now.
        outline = outline_of(script, session._model, session._optimizers)
        sealer = Sealer(outline.model_copy(update={"trained": {}, "frozen": {}, "weights": ""}), users_key())
    of_data = [difference for difference in found if difference.aspect == "data"]
    if choice.has_compared:
        found = of_data
    elif sealer is not None:
        first_outline = _agree_on_outline(facts, sealer.outline)
        if first_outline is not None:
            found = of_data
            for difference in differences(sealer.outline, sealed(first_outline), "the job"):
                found.append(replace(difference, text=sealer.revealed(difference.text)))
    judge(decisive(found), strict=script.strict, forced=choice.is_forced, finished=job.stage == "trained")


def check_order(facts: JobFacts, order: BatchOrder, seed: int) -> None:
    """Stop a worker if a sampler with state of its own begins with another order than the first worker's."""
    described = order.held_order(seed)
    if not described:
        return
    key = script_key()
    ours = sealed_description(key, described)
    first = facts.agree(f"order {key.id}", ours)
    if any(first.get(name, value) != value for name, value in ours.items()):
        refuse(
            f"the order of the sampler {order.name} cannot be reproduced, so with this worker an epoch would repeat "
            "some examples and omit others. Seed it, or let it draw from torch's generator or from one that it keeps "
            "as an attribute"
        )


def _descriptions(facts: JobFacts, data: Mapping[str, Any]) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return this worker's description of its data and the first worker's, in a form that can be compared."""
    if not data:
        return {}, {}
    ranks = ""
    if "stream" in data:  # The ranks of a worker may each read a shard of a stream.
        ranks = f" on {rank_and_size()[1]} ranks"
    key = script_key()
    unsealed = facts.known(f"data{ranks}")
    if unsealed is not None:  # An earlier release has stored it.
        return data, unsealed
    if facts.agree("key", key.id) != key.id:
        log.warning(
            "only the size of this worker's data is compared with the job's, because its script or ANABRANCH_KEY "
            "is not the first worker's"
        )
    ours = sealed_description(key, data)
    return ours, facts.agree(f"data {key.id}{ranks}", ours)


def brief_outline(recipe: JobRecipe, settings: Mapping[str, str], data: Mapping[str, Any]) -> Outline:
    """Outline what every release stores about its job. A larger batch counts as more devices."""
    return Outline(
        steps=max(1, recipe.steps),
        batch=recipe.batch,
        devices=recipe.batch,
        settings=dict(settings),
        data={name: value for name, value in data.items() if isinstance(value, str)},
        values=next((value for value in data.values() if not isinstance(value, str)), []),
    )


def judge(found: list[ScriptDifference], *, strict: bool, forced: bool, finished: bool) -> None:
    """A loop over `anabranch.Job` is not `strict`: it cannot start another job, and its workers may differ."""
    problem = f"this script differs from the job's: {named(found)}"
    aspects = {difference.aspect for difference in found}
    if finished:
        way = "The job is already finished, so this script would not train"
    else:
        way = "A job is one experiment"
    advice = f"{way}: start a new run (`anabranch up --dir NEW`)"
    if strict:
        advice += ", or the next job with `anabranch launch --again`"
    if "data" in aspects:
        message = f"{problem}. {remedy(found)}"
        if finished or strict:
            message += f". {advice}"
        raise DatasetMismatch(message)
    if found and not forced and (strict or finished or "code" in aspects):
        raise UsageError(f"{problem}. {advice}. {remedy(found)}")
    if aspects - {"size"}:  # Admission explains another length.
        log.warning("%s", problem)


def _agree_on_outline(facts: JobFacts, outline: Outline) -> Outline | None:
    """Return the first worker's outline, or None if the job had none. It may not fit into one fact."""
    keys = facts.known("outline")
    if keys is None:
        data = zlib.compress(outline.model_dump_json().encode())
        parts = {
            f"outline {short_digest(data)} at {at}": data[at : at + _PART_BYTES]
            for at in range(0, len(data), _PART_BYTES)
        }
        for key, part in parts.items():
            facts.agree(key, part)
        keys = facts.agree("outline", list(parts))
        if keys == list(parts):
            return None
    try:
        data = b"".join(facts.agree(key, b"") for key in keys)
        return Outline.model_validate_json(zlib.decompressobj().decompress(data, VISIT_BYTES))
    except TypeError, ValueError, zlib.error:
        raise MalformedMessage("the job's outline cannot be read: install the release of its first worker") from None
