"""Names the differences between what a script would train and what a job trains."""

from __future__ import annotations

import base64
import binascii
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from anabranch.queue.protocol.host import Outline, Samples

#: - `refused`: joining fails for it, with a more precise message.
#: - `experiment`: the script belongs to another job.
#: - `length`, `batch`, `detail`: a running job is followed nevertheless.
Kind = Literal["refused", "experiment", "length", "batch", "detail"]

LENGTH_TOLERANCE = 0.05  # An epoch's last batch is rounded up, and its size depends on the number of devices.
FLOAT_TOLERANCE = 0.01  # of the mean magnitude, because image and audio decoders differ by platform
_ROUNDING, _SMALLEST = 2.0**-7, 1e-7  # Machines load weights in different precisions.
_UNRELATED = 0.5  # a relative distance that quantization cannot explain
_FEWEST = 16  # distinct samples for a statement about their distribution
_CORRELATED, _RESCALED = 0.95, 4.0


@dataclass(frozen=True)
class Difference:
    kind: Kind
    text: str


def differences(ours: Outline, theirs: Outline, job: int) -> list[Difference]:
    """Compare a script with a script of job number `job`. Whatever only one of them describes is left out."""
    found = [*_of_model(ours, theirs), *_of_data(ours, theirs), *_of_size(ours, theirs)]
    unshared = ("seed",) if ours.own_data or theirs.own_data else ()
    for name, value in ours.settings.items():
        if theirs.settings.get(name, value) != value:
            # A script may scale its rate with its number of GPUs, and a site seeds its own data.
            scaled = ours.devices != theirs.devices and name.startswith(("learning rate", "learning_rate", "lr"))
            kind: Kind = "detail" if scaled or name in unshared else "experiment"
            found.append(Difference(kind, f"{name} is {value} here and {theirs.settings[name]} in JOB"))
    for name, value in ours.details.items():
        if theirs.details.get(name, value) != value:
            shown = f"{name} is {value} here and {theirs.details[name]} in JOB"
            found.append(Difference("detail", "the script's text is not that of JOB" if name == "source" else shown))
    if ours.after and ours.after != theirs.after:
        found.insert(0, Difference("experiment", f"it is the script's next stage after job {ours.after}"))
    elif ours.after != theirs.after:
        found.append(Difference("experiment", "it is the script's first stage, unlike JOB"))
    return [Difference(one.kind, f"job {job}".join(one.text.rsplit("JOB", 1))) for one in found]


def _of_size(ours: Outline, theirs: Outline) -> Iterator[Difference]:
    is_alike = (ours.batch, ours.devices) == (theirs.batch, theirs.devices)
    examples = ours.steps * ours.batch, theirs.steps * theirs.batch
    if ours.steps != theirs.steps and (is_alike or not math.isclose(*examples, rel_tol=LENGTH_TOLERANCE)):
        yield Difference("length", f"the length is {ours.steps:,} steps here and {theirs.steps:,} in JOB")
    if ours.batch != theirs.batch and ours.batch * theirs.devices != theirs.batch * ours.devices:
        yield Difference("batch", f"the batch is {ours.batch:,} here and {theirs.batch:,} in JOB")


def _of_data(ours: Outline, theirs: Outline) -> Iterator[Difference]:
    changed = [name for name, value in ours.data.items() if theirs.data.get(name, value) != value]
    if ours.values and theirs.values and not _are_close(ours.values, theirs.values):
        changed.append("values")
    if ours.examples != theirs.examples:
        sizes = ["a stream" if one.examples is None else f"{one.examples:,} examples" for one in (ours, theirs)]
        text = f"the dataset is {sizes[0]} here and {sizes[1]} in JOB"
    elif changed:
        text = f"the dataset is another {'split' if 'split' in changed else 'one'} than that of JOB"
    else:
        return
    if ours.own_data or theirs.own_data:
        yield Difference("detail", text)
    else:
        yield Difference("experiment" if changed == ["content"] else "refused", text)


def _are_close(ours: list[tuple[float, float]], theirs: list[tuple[float, float]]) -> bool:
    return len(ours) == len(theirs) and all(
        abs(a - b) <= FLOAT_TOLERANCE * here[1] + 1e-9
        for here, there in zip(ours, theirs, strict=True)
        for a, b in zip(here, there, strict=True)
    )


def _of_model(ours: Outline, theirs: Outline) -> Iterator[Difference]:
    if ours.layout != theirs.layout and not (ours.resumes or theirs.resumes):  # Training may unfreeze layers.
        counts = f"{ours.parameters:,} trained parameters here and {theirs.parameters:,} in JOB"
        yield Difference("refused", f"the model has other tensors: {counts}")
        return
    if frozen := list(_unequal(ours.frozen, theirs.frozen)):
        far = [name for name, ndim, a, b in frozen if ndim < 2 or _distance(a, b) > _UNRELATED]
        text = f"the frozen weights are not those of JOB, as in {(far or frozen[0])[0]}"
        yield Difference("refused" if far else "detail", text)
    if not (ours.resumes or theirs.resumes):
        others = (name for name, _, a, b in _unequal(ours.trained, theirs.trained) if not _are_two_draws(a, b))
        if name := next(others, None):
            yield Difference("experiment", f"the initial weights are not those of JOB, as in {name}")


Values = NDArray[np.float64]


def _unequal(ours: Samples, theirs: Samples) -> Iterator[tuple[str, int, Values, Values]]:
    """Yield the name, dimensions and samples of each tensor that differs by more than rounding."""
    for name in (name for name in ours if name in theirs and ours[name][0] == theirs[name][0]):
        try:
            pairs = np.stack([np.frombuffer(base64.b64decode(one[name][1]), "<f4") for one in (ours, theirs)])
        except (binascii.Error, ValueError):
            continue
        a, b = np.unique(pairs[:, np.isfinite(pairs).all(axis=0)].astype(np.float64), axis=1)
        if not np.allclose(a, b, rtol=_ROUNDING, atol=_SMALLEST):
            yield name, len(ours[name][0]), a, b


def _distance(a: Values, b: Values) -> float:
    return float(np.linalg.norm(a - b) / max(np.linalg.norm(a), np.linalg.norm(b)))


def _are_two_draws(a: Values, b: Values) -> bool:
    """Whether an unseeded initialization can explain the difference, as for a new head or adapter.

    Two draws are uncorrelated and equally spread. Two checkpoints of one model are correlated, and training also
    changes the tensors that begin as constants.
    """
    if a.size < _FEWEST:
        return a.size < 2 or (np.ptp(a) > 0) == (np.ptp(b) > 0)
    least, most = sorted([float(a.std()), float(b.std())])
    return most < _RESCALED * least and float(np.corrcoef(a, b)[0, 1]) < _CORRELATED
