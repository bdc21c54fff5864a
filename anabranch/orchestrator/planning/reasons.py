"""Tells the user why the plan has changed."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from anabranch._util.values import brief
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status.findings import several
from anabranch.orchestrator.planning import cost, search
from anabranch.orchestrator.planning.cost import CandidatePlan
from anabranch.orchestrator.planning.situation import TOLERANCE, Situation


def of_change(
    state: State, situation: Situation, old: CandidatePlan, new: CandidatePlan
) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of each note."""
    gone = (old.shares.keys() - new.shares.keys()) & situation.workers.keys()
    if old.mode != "parts" and (hung := gone - state.ready):
        yield "spares", f"the others take over the {old.mode} of {_names(state, hung)}, which makes no steps"
    if retired := gone & state.ready:
        yield _of_spares(state, situation, old, retired)
    if resting := new.resting - old.resting:
        yield "spares", f"kept as a spare without downloads: {_names(state, resting)}, which frees the host's link"
    returned = [number for number in new.shares if state.is_spare(state.members[number])]
    if returned and new.mode == "parts":
        yield "spares", f"no longer kept as a spare: {_names(state, returned)}"
    if new.mode != old.mode and len(new.shares) > 1:
        work = "whole batches in turn" if new.mode == "turns" else "slices of each batch"
        yield "job", f"the workers train {work}"
    if new.factor > old.factor:
        text = (
            f"the workers now train larger parts, which add up to {new.factor} times the script's batch, because "
            "small ones would drift apart or waste time. To keep them small: anabranch set URL job.exact_epochs=true"
        )
        yield "job", text


def _of_spares(state: State, situation: Situation, old: CandidatePlan, retired: Collection[int]) -> tuple[str, str]:
    group = old.shares.keys() & state.ready
    together = min(search.forecasts(situation, group), key=search.rank, default=None)
    if doubt := situation.job.against_local_steps:
        why = f"the script {doubt}, for which local steps may give another model"
        return "job", f"one worker trains and the others are spares, because {why}"
    if together is None:
        return "job", "one worker trains and the others are spares, because the script's batches cannot be repeated"
    slowest = max(group, key=lambda number: situation.workers[number].link_s)
    update_s = cost.update_s(situation, group, old.resting)
    owner = "the host" if update_s > situation.workers[slowest].link_s else state.members[slowest].name
    link = f"An update of the model takes {brief(update_s)} s on the link of {owner}"
    if together.drift > 1:
        why = f"{len(group)} workers would merge too rarely, and end with a worse model"
        remedy = f"would have to be {max(TOLERANCE, together.drift):.1f} times as fast"
        if together.inner_steps == situation.job.fixed_inner_steps:
            needed = max(1, int(together.inner_steps / together.drift))
            cause = f"They would need rounds.inner_steps = {needed} or less"
        elif update_s > situation.network.merge_s:
            cause = f"{link}, which {remedy}"
        else:
            cause = f"The host's merges {remedy}"
        if situation.job.is_fragile:
            cause += ". SGD needs very frequent merges in a model without BatchNorm or a similar layer"
    else:
        why = "the others are faster without it"
        causes = {
            "waiting": f"{link}, and every evaluation or save waits for that",
            "end": f"{link}, and the job's end waits for that",
            "evaluation": "They would wait for its evaluations",
            "further batches": "With it, they would need too many further batches",
            "unexplained": "Together, they have taken longer than their steps explain",
            "division": "A smaller share of the batches saves too little time",
        }
        cause = causes[max(causes, key=together.seconds.__getitem__)]
    remedy = "To train on all of them: anabranch set URL job.spares=false"
    return "spares", f"kept as a spare, because {why}: {_names(state, retired)}. {cause}. {remedy}"


def of_lockstep_spares(state: State, retired: Collection[int]) -> tuple[str, str]:
    remedy = "To train on all of them: anabranch set URL job.spares=false"
    return "spares", f"kept as a spare, because every step would wait for it: {_names(state, retired)}. {remedy}"


def _names(state: State, numbers: Collection[int]) -> str:
    return several(sorted(state.members[number].name for number in numbers))
