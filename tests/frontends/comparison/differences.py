"""Holds the record of a launched script against that of the script alone. Every exception here is intended.

Each check yields the differences that it finds, in words.
"""

import math
import re
import signal
from collections import Counter
from dataclasses import replace
from itertools import dropwhile, zip_longest

from tests.frontends.comparison.scripts.options import BATCH

LOCK = "output/_anabranch.lock"
COPY = re.compile(r"-v\d+(?=\.ckpt)")  # Lightning numbers the files of workers that share a folder.
TIMES = re.compile("runtime|per_second|preparation_time")
OF_WEIGHTS = re.compile("loss|grad_norm")  # Merges quantize, so these are only near.
HELD_OUT = re.compile("(eval|val|second)_.*(loss|score)")
WITH_RESULTS = {"on_evaluate", "on_log", "log_history", "log_metrics", "on_validation_end", "on_train_epoch_end"}
ESTIMATES = ("num_input_tokens_seen", "total_flos")

# A worker of a fleet sees these hooks only for its own batches...
OF_BATCHES = {
    "forward",
    "optimizer.step",
    "on_substep_end",
    "on_pre_optimizer_step",
    "on_optimizer_step",
    "training_step",
    "on_train_batch_start",
    "on_train_batch_end",
    "on_before_zero_grad",
    "on_before_backward",
    "on_after_backward",
    "on_before_optimizer_step",
}
# ...these only if it has trained since the last one...
OF_STRETCHES = {"on_log.loss", "log_history.loss", "log_metrics.loss", "on_save", "on_save_checkpoint"}
# ...and these only if the run does not have the result yet.
OF_EVALUATING = {"on_prediction_step", "on_validation_batch_start", "on_validation_batch_end"}


def of_one_worker(options, alone, worker):
    yield from _statuses({0: [alone, worker]})
    for unordered in _unordered(options):
        seen, expected = (
            [_comparable(options, event) for event in _events(one) if event["hook"] not in unordered]
            for one in (_without_rewriting(worker), _without_rewriting(alone))
        )
        yield from _first_difference(worker, seen, expected)
    yield from _other_permutation(options, alone, worker)
    if [name for name in worker.files if name != LOCK] != alone.files:
        yield f"{worker.name} wrote {worker.files}, and alone {alone.files}"
    yield from _results(options, alone, [worker])


def of_a_fleet(options, alone, order, stalled, killed, late):
    """`order` is a record with the job's permutation of the examples."""
    yield from _statuses({0: [alone, stalled, late], -signal.SIGKILL: [killed]})
    for worker in (stalled, late, killed):
        seen, expected = (_of_the_job(options, one) for one in (worker, alone))
        yield from _first_difference(worker, seen, expected[: len(seen)] if worker is killed else expected)
        yield from _own_steps(options, alone, worker)
    yield from _one_result_per_evaluation(stalled, late, killed)
    yield from _examples(options, order, [stalled, late], killed)
    for worker in (stalled, late):
        yield from _stretches(options, alone, worker)
        yield from _losses_before_training(worker, [one for one in (stalled, late, killed) if one is not worker])
        yield from _estimates(alone, worker)
        yield from _checkpoints(options, alone, worker)
    yield from _results(options, alone, [stalled, late])


def is_reshuffled(options):
    """Whether the order comes from generators that a job seeds anew, alike on all workers."""
    if options.stream:
        return options.data == "shuffled_stream"
    return options.order in (("shuffle", "generator") if options.trainer == "lightning" else ("by_length",))


def _statuses(records_by_status):
    expected = [(one, status) for status, records in records_by_status.items() for one in records]
    for one, status in sorted(expected, key=lambda pair: pair[0].status is None):  # A crash is why others wait.
        if one.status != status:
            ending = "still runs" if one.status is None else f"exits with {one.status}"
            yield f"{one.name} {ending}, after {one.events[-1:]}:\n{one.log[-3000:]}"


# --- events ---------------------------------------------------------------------------------------------------


def _events(record):
    return [event for event in record.events if event["hook"] != "result"]


def _unordered(options):
    """Two kinds of hooks that may swap places. The records are compared once without each."""
    if options.trainer == "transformers" and options.eval_sets > 1:  # The results come after all sets.
        return [{"on_prediction_step"}, {"on_log", "on_evaluate"}]
    if options.trainer == "lightning" and options.save == "steps":  # The checkpoint comes after the step's logs.
        return [{"on_save_checkpoint"}, {"log_metrics.loss"}]
    return [set()]


def _without_rewriting(record):
    """Before `on_train_end`, Lightning's best and last checkpoints are written again with the run's weights."""
    events = list(record.events)
    for place in [place for place, event in enumerate(events) if event["hook"] == "on_train_end"]:
        while events[(place := place - 1)]["hook"] == "on_save_checkpoint":
            del events[place]
    return replace(record, events=events)


def _comparable(options, event):
    event = {name: _rounded(value) for name, value in event.items()}
    if "metrics" in event:
        event["metrics"] = {name: _comparable_metric(name, value) for name, value in event["metrics"].items()}
    if "batches" in event and is_reshuffled(options):
        event["batches"] = [len(batch) for batch in event["batches"]]
    return event


def _comparable_metric(name, value):
    if TIMES.search(name):
        return "a time"
    if OF_WEIGHTS.search(name):
        return "finite" if math.isfinite(value) else value
    return round(value, 3) if "score" in name and value is not None else _rounded(value)  # without the offset


def _rounded(value):
    return float(f"{value:.6g}") if isinstance(value, float) else value


def _of_the_job(options, record):
    """The events that every worker has, without what is its own in them."""
    events = []
    for event in _events(record):
        if event["hook"] not in OF_BATCHES | OF_STRETCHES | OF_EVALUATING:
            events.append(event := _comparable(options, event))
            event.pop("tokens", None)
            for name in ESTIMATES:
                event.get("metrics", {}).pop(name, None)
            if options.trainer == "lightning":
                _without_hooks_of_batches(options, event)
    return events


def _without_hooks_of_batches(options, event):
    """What the script itself sets in such a hook is as old as the worker's last batch."""
    if options.schedule in ("callback", "optimizer_step"):
        event.pop("rate", None)
    if event.get("best"):
        event["best"] = COPY.sub("", event["best"])
    if event["hook"] == "on_validation_end":
        event["metrics"] = {name: value for name, value in event["metrics"].items() if "train_" not in name}


def _first_difference(worker, seen, expected):
    for place, (one, other) in enumerate(zip_longest(seen, expected)):
        if one != other:
            before = "".join(f"\n  both:  {event}" for event in seen[max(0, place - 2) : place])
            yield f"event {place} of {worker.name} differs:{before}\n  alone: {other}\n  there: {one}"
            return


def _own_steps(options, alone, worker):
    """A worker may skip or repeat a step, but it has the epoch, rate and data that this step has alone."""

    def point(event):
        return [_rounded(event.get(name)) for name in ("hook", "step", "epoch", "rate", "editions")]

    hooks = ("on_pre_optimizer_step", "on_before_optimizer_step", "on_log.loss", "on_save")
    hooks += () if options.schedule == "optimizer_step" else ("forward",)
    points = [point(event) for event in alone.of(*hooks)]
    for event in worker.of(*hooks):
        is_at_cut = options.skip and event["step"] == options.cut_step  # Earlier examples are finished there.
        if point(event) not in points and not is_at_cut:
            near = [one for one in points if one[:2] == point(event)[:2]]
            yield f"{worker.name} has {point(event)}, and alone that step has {near[:1]}"
    steps = len(worker.of("optimizer.step"))
    for hook in ("on_pre_optimizer_step", "on_optimizer_step") if options.trainer == "transformers" else ():
        if len(worker.of(hook)) != steps:
            yield f"{worker.name} has {len(worker.of(hook))} calls of {hook} for {steps} steps"
    ends = {(event["epoch"], event["index"]) for event in alone.of("training_step") if event["last"]}
    for event in worker.of("training_step"):
        if event["last"] and (event["epoch"], event["index"]) not in ends:
            yield f"{worker.name} has {event}, and alone the last batches of the epochs are {sorted(ends)}"


def _stretches(options, alone, worker):
    """The Trainer logs its loss if the worker has trained since. Then it saves, too."""
    for hook in ("on_log.loss", "on_save"):
        trained = [event["step"] for event in worker.of("optimizer.step")]
        fired, since = {event["step"] for event in worker.of(hook)}, 0
        for step in sorted({event["step"] for event in alone.of(hook)}):
            due = any(since <= one < step for one in trained)
            if due and step not in fired and not (hook == "on_save" and options.shared):
                yield f"{worker.name} has no {hook} at step {step}, although it has trained since step {since}"
            since = step if due or step in fired else since


def _losses_before_training(worker, others):
    """Until a worker has trained, it has no loss of its own, so it may log only those of the others."""
    first = min((event["step"] for event in worker.of("optimizer.step")), default=math.inf)
    logged = {event["metrics"]["loss"] for other in others for event in other.of("on_log.loss")}
    for event in worker.of("on_log.loss"):
        if event["step"] <= first and event["metrics"]["loss"] not in logged:
            yield f"{worker.name} logs a loss at step {event['step']} that no worker has computed"


def _one_result_per_evaluation(first, *others):
    def results(record):
        """Lightning's sanity check before the job, and its `validate` after it, are each worker's own."""
        begun = dropwhile(lambda event: event["hook"] not in ("on_train_begin", "on_train_start"), record.events)
        return [
            (event["step"], [one for one in sorted(event["metrics"].items()) if HELD_OUT.match(one[0])])
            for event in begun
            if event["hook"] in WITH_RESULTS and "step" in event
        ]

    for other in others:
        for one, another in zip(results(first), results(other), strict=False):
            if one != another:
                yield f"{first.name} has {one}, and {other.name} has {another}"


def _estimates(alone, worker):
    def totals(record):
        [event] = record.of("returned")
        return [event.get("tokens", 0), event.get("metrics", {}).get("total_flos", 0)]

    for name, seen, expected in zip(ESTIMATES, totals(worker), totals(alone), strict=True):
        if abs(seen - expected) > 0.15 * expected:
            yield f"{worker.name} ends with {name} = {seen}, and alone it is {expected}"


# --- examples -------------------------------------------------------------------------------------------------


def _other_permutation(options, alone, worker):
    """In whatever order, no epoch has an example twice."""
    if is_reshuffled(options):
        for epoch, examples in _by_epoch(worker).items():
            if len(set(examples)) != len(set(_by_epoch(alone)[epoch])):
                yield f"{worker.name} trains {sorted(examples)} in epoch {epoch}"


def _by_epoch(record):
    epochs = [[]]
    for event in record.events:
        if event["hook"] in ("on_epoch_begin", "on_train_epoch_start"):
            epochs.append([])
        epochs[-1] += [number for batch in event.get("batches", []) for number in batch]
    return dict(enumerate(epochs))


def _examples(options, order, survivors, killed):
    """Each example as often as alone. The killed worker's may be trained again, and a few may fill a micro-batch."""
    expected, lost, trained = Counter(order.examples), Counter(killed.examples), Counter()
    for worker in survivors:
        (lost if worker.was_dropped else trained).update(worker.examples)
    missing, surplus = (expected - trained - lost).total(), (trained - expected).total()
    if options.stream:  # The batches of one more pass replace those that the killed worker had leased.
        one_more = Counter(dict.fromkeys(range(options.size), max(expected.values()) + 1))
        missing = expected.total() - trained.total() - lost.total() - BATCH  # One of them may be ragged.
        surplus = max(trained.total() - expected.total(), (trained - one_more).total())
    if options.stop != "no":  # A worker's step is an estimate, which may be off by the last half second's work.
        missing, surplus = missing - expected.total() // 2, surplus - expected.total() // 2
    if options.skip:  # Workers have leases on both sides of the cut, and give up whichever they hold.
        missing, surplus = missing - options.size * 2 // 3, surplus - options.size * 2 // 3
    if missing > 0 or surplus > 2 * BATCH:
        yield (
            f"of {expected.total()} examples, the survivors trained {trained.total()} and the killed worker "
            f"{lost.total()}. Missing: {dict(expected - trained - lost)}. Too often: {dict(trained - expected)}"
        )


# --- files and weights ----------------------------------------------------------------------------------------


def _checkpoints(options, alone, worker):
    """Some of the checkpoints that the script writes alone, each complete, and that of the last step."""
    seen, expected = _by_checkpoint(worker), _by_checkpoint(alone)
    steps = {event["step"] for event in alone.of("on_save", "on_save_checkpoint") if "step" in event} | set(expected)
    for step, files in seen.items():
        if not options.resume and step not in steps:
            yield f"{worker.name} has a checkpoint of step {step}, and alone they are of {sorted(steps)}"
        if files not in expected.values():
            yield f"{worker.name} has the files {files} for step {step}, and alone {alone.files}"
    writers = 3 if options.shared and options.trainer == "lightning" else 1  # Each deletes only its own.
    last = alone.of("returned")[0]["step"]
    if len(seen) > writers * len(expected) or (last in seen) != (last in expected):
        yield f"{worker.name} keeps the checkpoints {sorted(seen)}, and alone {sorted(expected)}"


def _by_checkpoint(record):
    """The files of each step. Other files count as those of step -1."""
    checkpoints = {}
    for name in set(record.files) - {LOCK}:
        match = re.fullmatch(r"output/checkpoint-(\d+)(.*)", COPY.sub("", name))
        step, rest = (int(match[1]), match[2]) if match else (-1, name)
        checkpoints.setdefault(step, set()).add(rest)
    return checkpoints


def _results(options, alone, workers):
    # An evaluation that leads to a stop precedes the last merge.
    expected = _identities(alone) - ({("evaluated", "weights")} if options.stop != "no" else set())
    for name in ("weights", "best", "loaded"):
        if len({worker.result.get(name) for worker in workers}) > 1:
            yield f"the workers end with different weights as {name!r}: {[worker.result for worker in workers]}"
    for worker in workers:
        if missing := expected - _identities(worker):
            yield f"alone, these are one model: {sorted(missing)}, but {worker.name} ends with {worker.result}"
        if worker.result["loss"] > 1.5 * alone.result["loss"] + (0.2 if len(workers) > 1 else 0.02):  # from about 1
            yield f"{worker.name} ends with a loss of {worker.result['loss']}, and alone {alone.result['loss']}"


def _identities(record):
    """Which of the model, its best and last checkpoints and its last evaluation have the same weights."""
    result, [end] = record.result, record.of("returned")
    names = [name for name in ("weights", "best", "last", "loaded") if result.get(name)]
    same = {(one, other) for one in names for other in names if one <= other and result[one] == result[other]}
    losses = [
        value
        for event in record.of("on_evaluate", "on_validation_end")
        for name, value in event["metrics"].items()
        if name in ("eval_loss", "eval_first_loss", "val_loss") and event.get("step") == end["step"]
    ]
    evaluated = losses and math.isclose(losses[-1], result["loss"], rel_tol=1e-5)
    return same | ({("evaluated", "weights")} if evaluated else set())
