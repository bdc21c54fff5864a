"""Compares a generated loop on several workers with the same loop alone.

`python -m tests.support.generated_loops.comparison 0 2000` does so for these seeds, and counts the outcomes.
"""

import gc
import random
import sys
from collections import Counter
from typing import NamedTuple

from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from tests.support.generated_loops.fleet import OBSTACLE, Fleet, run_fleet
from tests.support.generated_loops.script import RATE, USUAL_LOSS, Script, draw_features, draw_weighing

TOLERANCE = 0.05
SPARE_STEPS = 3  # A correction may still be due at the end, and a change of the dealing costs a step or two.
UNPROVEN_SKIPS = 3  # So few skipped batches do not show yet that one machine is the cause.
MAX_UNSEEN = 0.3  # of the examples that are trained alone


class Outcome(NamedTuple):
    kind: str
    faults: list[str]
    cause: str = ""
    work: float = 1.0  # the mean forward passes of a worker, as a share of those alone


def draw_job(seed):
    draw = random.Random(seed)
    turns = draw.choice([(1, 1), (1, 1), (2, 1), (3, 2), (12, 7), (1, 1, 1), (3, 2, 1), (1, 1, 1, 1), (4, 3, 2, 2)])
    features = draw_features(draw)
    fleet = Fleet(turns, draw.choice([1.0, 1.0, 1.25]))
    return draw_weighing(features, draw), fleet


def compare(features, fleet):
    gc.freeze()  # The front end collects garbage, which takes longer than a whole loop in a large process.
    try:
        alone = Script(features)
        alone.run()
        workers = run_fleet(features, fleet)
    finally:
        gc.unfreeze()
    refusals = [worker.refusal for worker in workers if worker.refusal]
    if refusals:
        return Outcome("stops", [], refusals[0])
    moved = {name: sum(worker.moved[name] for worker in workers) for name in workers[0].moved}
    faults = [*faults_of_model(alone, moved), *_faults_of_course(features, workers)]
    obstacle = workers[0].known(OBSTACLE)
    if obstacle is not None:
        return Outcome("falls back", faults, Obstacle.numbered(obstacle).name)
    work = sum(sum(worker.script.forward_passes) for worker in workers) / len(workers) / sum(alone.forward_passes)
    loses_worker = any(one.has_left or one.position != workers[0].position for one in workers)
    return Outcome("divided", faults, "a worker leaves" if loses_worker else "", work)


def _may_lose_count(features):
    """A position misses batches that one machine skips, unless a single loader shows them and reaches its end.

    A script that ends before the job then exits with status 75.
    """
    if features.skips != "by content" and "memory" not in features.skips:
        return False
    if features.reads_across_epochs or features.read_ahead > 1:
        return True
    return "memory" in features.skips and features.sources not in ("one", "by epoch")


def faults_of_model(alone, weights):
    """Say where the `weights`, by name, are further from those of the script `alone` than local steps excuse."""
    spare_steps = SPARE_STEPS + UNPROVEN_SKIPS * ("memory" in alone.features.skips)
    for name, parameter in alone.model.named_parameters():
        moved = weights[name] / -RATE
        wanted = parameter.detach() / -RATE
        if name == "mismatch":
            assert not wanted
            if moved:
                yield "inputs have met other targets or states"
        elif name == "seen":
            unseen = ((moved == 0) & (wanted > 0)).sum() / (wanted > 0).sum()
            if unseen > MAX_UNSEEN:
                yield f"{unseen:.0%} of the examples were never trained"
        elif abs(moved - wanted) > TOLERANCE * wanted + spare_steps:
            yield f"{name} has moved by {float(moved):.1f} steps instead of {float(wanted):.1f}"


def _faults_of_course(features, workers):
    finished = [worker for worker in workers if not worker.has_left]
    pauses = {tuple(sorted(set(worker.pauses))) for worker in finished}
    if len(pauses) > 1 and not _may_lose_count(features):
        yield f"the workers pause or end at different positions: {sorted(pauses)}"
    if max(map(len, pauses)) > features.epochs + 2:
        yield f"the workers pause {max(map(len, pauses))} times"
    if any(max(worker.script.losses) > USUAL_LOSS + 0.1 and not worker.log for worker in workers):
        yield "a worker logs a false loss without saying so"


def main(first, end):
    counts = Counter()
    for seed in range(first, end):
        features, fleet = draw_job(seed)
        outcome = compare(features, fleet)
        counts["wrong" if outcome.faults else f"{outcome.kind} {outcome.cause[:60]}"] += 1
        if outcome.faults or (outcome.kind != "divided" and not features.carries_state):
            print(seed, outcome, features, fleet, flush=True)  # noqa: T201
    print(*(f"{count:5} {kind}" for kind, count in sorted(counts.items())), sep="\n")  # noqa: T201
    return int(counts["wrong"] > 0)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
