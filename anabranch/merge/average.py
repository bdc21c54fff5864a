"""One outer gradient out of several workers' deltas: a weighted, radial or spectral average per tensor.

Deltas are d_k = Θ_base − θ_k, weights w_k (`token_weight`), φ(x) = x/‖x‖ with φ(0) = 0:

    average      Σ w d / Σ w
    radial       m · φ(Σ w φ(d)),  m = weighted median of ‖d‖
    orthogonal   m · φ(O),  O = U·Vᵀ of the singular value decomposition U·S·Vᵀ = Σ w φ(d)
    lift         U·max(S, rms(S))·Vᵀ, where U·S·Vᵀ is the radial average; contested directions are damped

Source of the first two: Decoupled DiLoCo (arXiv 2604.21428), which uses the mean norm. Outer gradients of different
workers are nearly orthogonal, so an average shrinks their norm like 1/√M; radial keeps it. That is so in many
dimensions: a tensor of a few elements (`RADIAL_FROM`) is averaged under any rule.

The median is robust to a minority: a delta with a huge norm affects the direction of the result, but not its norm. A
plain average lacks this protection, so each delta is first clipped to `LONGEST` times the median norm.

`orthogonal` gives every direction the same step, as Muon and IsoLoCo (Horoi et al. 2026) do. That shrinks the few
strong directions on which fine-tuning depends, so `lift` only raises the weak ones. Both are in `merge/spectrum.py`;
`merge/matrices.py` defines what they are applied to, and `benchmarks/quality` compares them. Both mix the elements of
a matrix, so their result is set to zero wherever the average was zero. Pruned and frozen elements then stay.

Means take three passes over cache-sized blocks: norms of the deltas (unless they are known), combination (and its
norm), scaling. Values that leave float32's comfortable range take a float64 path.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, get_args

import numpy as np
from numpy.typing import NDArray

from anabranch.errors import SpecError
from anabranch.merge._blocks import (
    F32_MAX,
    Float32,
    Float64,
    MapBlocks,
    run_blocks,
    scratch,
    spans,
    sum_squares,
    sum_squares_exact,
)
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.matrices import transform
from anabranch.merge.names import Rule as Rule
from anabranch.merge.packed import Update, add_multiple
from anabranch.merge.spectrum import SPECTRAL
from anabranch.merge.thin import STACK, Matrix, is_thin, lift_stack
from anabranch.merge.truncated import truncated


def token_weight(tokens: int, steps: int) -> float:
    """Weight of a contribution: quantity times quality, `tokens * (tokens / steps)`.

    `tokens` and `steps` count what is in the delta: tokens trained on and inner steps made since the
    fragment was last synchronized. Units: tokens squared per step; only ratios matter to a merge. A worker
    that trained on nothing weighs 0.0. Source: Decoupled DiLoCo (arXiv 2604.21428), token weights.

    Raises ValueError for a negative count.
    """
    if tokens < 0 or steps < 0:
        raise ValueError(f"tokens = {tokens}, steps = {steps}: both must be 0 or more")
    if tokens == 0 or steps == 0:
        return 0.0
    return tokens * (tokens / steps)


CANCELLED = 1e-6
"""Below this ‖Σ w φ(d)‖ / Σ w the direction is noise, and the weighted average is used."""

RADIAL_FROM = 16
"""Elements below which the radial rule averages, too. A scalar's direction is a sign: +0.1, +0.1, −1.0 would give
+0.4, away from where the workers went on average. Measured (benchmarks/quality/small_tensors.py): with one or two
elements a radial merge points worse than the average, and up to one in seven points against it; its gain in direction
grows until 16, where the average's norm has shrunk evenly, too (to within 15 %), which the radial rule corrects."""

LONGEST = 4.0
"""Norm limit in an average, as a multiple of the median. Honest norms are near the median or scale with weight."""

LONGEST_IN_A_JOB = 100.0
"""The same in a script's job, where an update may have so few examples that a rare one makes it far longer."""

_DELICATE = 1 / 32  # below this ratio the direction is computed in float64, lest float32's rounding shows
_EVEN = 1e-9  # halves that differ by less weigh the same: sums are rounded
# The float32 path may meet coefficients and norms between these.
_SAFE_LOW = 2.0**-60
_SAFE_HIGH = 2.0**60


@dataclass(frozen=True)
class MergeRules:
    """The merge rules for embeddings and for all other tensors. An unknown rule raises SpecError."""

    matrix: Rule = "orthogonal"
    embedding: Rule = "radial"
    embeddings: frozenset[str] = frozenset()  # names of embeddings that match no pattern of the settings
    truncated: bool = False  # spectral rules decompose only the strongest directions of large matrices
    averaged: bool = False  # the plain average replaces the radial one, also as the input of spectral rules
    longest: float = LONGEST

    def __post_init__(self) -> None:
        for key, rule in (("matrix", self.matrix), ("embedding", self.embedding)):
            if rule not in get_args(Rule):
                allowed = ", ".join(map(repr, get_args(Rule)))
                raise SpecError(f"merge.{key} = {rule!r}: allowed are {allowed}; choose one of them")

    def for_job(self, *, averaged: bool, plain: bool, orthogonal: bool = False) -> MergeRules:
        """Return the rules of a job. A `plain` one does not `lift`, which would change the script's optimizer.

        It takes the `orthogonal` step instead while it pre-trains a language model.
        """
        matrix = self.matrix
        if plain and matrix == "lift":
            matrix = "orthogonal" if orthogonal else "radial"
        longest = LONGEST_IN_A_JOB if plain and averaged else LONGEST
        return replace(self, matrix=matrix, averaged=averaged, longest=longest)

    def rule(self, tensor: TensorSpec) -> Rule:
        if tensor.size < RADIAL_FROM or tensor.is_buffer:
            return "average"
        if tensor.kind == "embedding" or tensor.name in self.embeddings:
            return self.embedding
        return self.matrix


Finish = Callable[[int, Float32], object]
"""Receives a block's offset and the block, which it may modify. Calls come in any order, from several threads."""


def merge_fragment(
    fragment: Fragment,
    deltas: Sequence[Update],
    weights: Sequence[float],
    rules: MergeRules,
    *,
    norms: Sequence[Sequence[float]] | None = None,
    bounded: Sequence[bool] = (),
    theta: Float32 | None = None,
    finish: Finish = lambda start, block: None,
    map_blocks: MapBlocks = map,
    out: Float32 | None = None,
) -> Float32 | None:
    """Merge contributions to one fragment into its outer gradient.

    `deltas`: one flat float32 vector [fragment.size] per contributor, finite (checked by `merger.inspect`; otherwise
    the result is unspecified). `weights`: as many finite numbers >= 0; only their ratios matter. Returns a new
    float32 array [fragment.size] in the deltas' unit, or None if no weight is above zero: the round is skipped.
    `norms` holds known per-tensor norms, which saves one pass. `bounded` marks deltas that may span many versions;
    their norms are clipped to the largest among the others, if any. `finish` may modify each result block while it is
    in the cache. `theta`, the current weights, lets spectral rules recognize pure weight decay.

    Sums run in the order given: pass contributors in a fixed order, by worker id, and the bits do not
    depend on arrival order. `map_blocks` may be an executor's `.map` (not of the one this call runs on: it would
    wait for its own thread); the bits do not depend on its number of threads either (one numpy build and
    instruction set). `out`, if given, receives and is the result: a warm array [fragment.size] that overlaps no
    delta saves the page faults of a new one, 15-30 % of the time for large fragments.

    Defined cases:
    - contributors of weight 0 are ignored entirely; if one remains, average and radial are exact copies of its delta;
    - a zero delta has no direction and is excluded from the median: it shrinks the result by its share; if all are
      zero, so is the result;
    - ‖Σ w φ(d)‖ <= 1e-6 Σ w (directions cancel): weighted average for that tensor;
    - a tensor of fewer than `RADIAL_FROM` elements, and a statistic: weighted average;
    - an element that is zero in all deltas: zero;
    - a counter: the largest, which is the smallest delta;
    - a copied buffer: zero, because it has no gradient (`Merger.advance` writes its values);
    - any finite float32 in, denormals included, gives finite numbers out: norms are float64, and a radial
      result too large for float32 (norms beyond 3e38, which a vector can have) saturates at its largest
      value.

    Raises ValueError for a negative or non-finite weight, unequal counts, or a delta or `out` of another dtype
    or shape.
    """
    _check(fragment, deltas, weights)
    if out is None:
        out = np.empty(fragment.size, np.float32)
    else:
        _check_out(fragment, deltas, out)
    taking = [number for number, weight in enumerate(weights) if weight > 0]
    if not taking:
        return None
    largest = max(weights)  # first divided by it: sums of huge weights must not overflow
    total = sum(weights[number] / largest for number in taking)
    shares = tuple(weights[number] / largest / total for number in taking)
    taken = tuple(deltas[number] for number in taking)
    if norms is None:
        known = None
    else:
        known = [norms[number] for number in taking]
    free = tuple(not (bounded and bounded[number]) for number in taking)
    free = free if any(free) else (True,) * len(free)
    return _Merge(fragment, taken, shares, free, rules, known, theta, finish, map_blocks, out).run()


def _check(fragment: Fragment, deltas: Sequence[Update], weights: Sequence[float]) -> None:
    if len(deltas) != len(weights):
        raise ValueError(f"{len(deltas)} deltas but {len(weights)} weights: one weight per delta")
    for weight in weights:
        if not (math.isfinite(weight) and weight >= 0):
            raise ValueError(f"weight {weight}: must be finite and 0 or more")
    for delta in deltas:
        if delta.dtype != np.float32 or delta.shape != (fragment.size,):
            raise ValueError(
                f"delta of dtype {delta.dtype} and shape {delta.shape}: fragment {fragment.index} needs "
                f"float32 and shape ({fragment.size},)"
            )


def _check_out(fragment: Fragment, deltas: Sequence[Update], out: Float32) -> None:
    if out.dtype != np.float32 or out.shape != (fragment.size,) or not out.flags.writeable:
        raise ValueError(f"out: fragment {fragment.index} needs writable float32 of shape ({fragment.size},)")
    if any(np.may_share_memory(out, delta) for delta in deltas if isinstance(delta, np.ndarray)):
        raise ValueError("out overlaps a delta: pass a separate array")


def median(lengths: Sequence[float], weights: Sequence[float]) -> float:
    """Return the weighted median of the positive norms, or 0.0. On a tie, average the middle two, after clipping the
    larger to `LONGEST` times the smaller."""
    moving = sorted((length, weight) for length, weight in zip(lengths, weights, strict=True) if length > 0)
    left = sum(weight for _, weight in moving) / 2
    even = _EVEN * left
    for place, (length, weight) in enumerate(moving):
        left -= weight
        if left < -even:
            return length
        if left <= even:
            if place + 1 < len(moving):
                return (length + min(moving[place + 1][0], LONGEST * length)) / 2
            return length
    return 0.0


class _TensorRange(NamedTuple):
    tensor: int  # position in the fragment
    start: int
    stop: int


_BlockWork = Callable[[_TensorRange], tuple[float, ...]]


@dataclass(frozen=True)
class _Weighting:
    """The weights for merging one tensor's updates: Σ coefficient_k · d_k, then (radial) scaled to `radius`."""

    coefficients: tuple[float, ...]
    radius: float | None = None  # None: a weighted average, nothing to scale

    @property
    def safe(self) -> bool:
        """Whether float32 arithmetic serves."""
        numbers = [*self.coefficients, *([] if self.radius is None else [self.radius])]
        return all(number == 0 or _SAFE_LOW <= number <= _SAFE_HIGH for number in numbers)


class _Merge:
    """Merges one fragment's updates. `shares` are their weights, summing to one, and `free` the unbounded ones."""

    def __init__(
        self,
        fragment: Fragment,
        deltas: tuple[Update, ...],
        shares: tuple[float, ...],
        free: tuple[bool, ...],
        rules: MergeRules,
        norms: Sequence[Sequence[float]] | None,
        theta: Float32 | None,
        finish: Finish,
        map_blocks: MapBlocks,
        out: Float32,
    ) -> None:
        self.deltas = deltas
        self.shares = shares
        self.free = free
        self.norms = norms
        self.theta = theta
        self.weightings: list[_Weighting] = []  # by tensor; a single delta needs none
        self.spectral = truncated(SPECTRAL) if rules.truncated else SPECTRAL
        self.finish = finish
        self.map_blocks = map_blocks
        self.out = out
        self.fragment = fragment
        self.rules = [rules.rule(tensor) for tensor in fragment.tensors]
        self.is_radial = [rule != "average" and not rules.averaged for rule in self.rules]
        self.longest = rules.longest
        combined = [(at, tensor) for at, tensor in enumerate(fragment.tensors) if not tensor.is_copied]
        self.counters = [at for at, tensor in combined if tensor.kind == "counter"]
        self.means = [at for at, tensor in combined if tensor.kind != "counter"]
        self.blocks = [
            [_TensorRange(position, low, high) for low, high in spans(start, stop)]
            for position, (_, start, stop) in enumerate(fragment.segments)
        ]

    def run(self) -> Float32:
        """Average the deltas, apply the spectral rules, and take the smallest delta of each counter."""
        if len(self.deltas) == 1:
            run_blocks(
                self.map_blocks, self._copy, [block for position in self.means for block in self.blocks[position]]
            )
        else:
            self._combine()
        list(self.map_blocks(self._spectral, self._stacks()))
        for position in self.counters:
            _, start, stop = self.fragment.segments[position]
            counted = [delta[start:stop] for delta, free in zip(self.deltas, self.free, strict=True) if free]
            np.minimum.reduce(counted, out=self.out[start:stop])
            self.finish(start, self.out[start:stop])
        for start, stop in spans(self.fragment.copied.start, self.fragment.size):
            self.out[start:stop] = 0
            self.finish(start, self.out[start:stop])
        return self.out

    def _end(self, block: _TensorRange) -> None:
        if self.rules[block.tensor] not in SPECTRAL:
            self.finish(block.start, self.out[block.start : block.stop])

    def _copy(self, block: _TensorRange) -> None:
        np.copyto(self.out[block.start : block.stop], self.deltas[0][block.start : block.stop])
        self._end(block)

    def _combine(self) -> None:
        """Norms, combination, scaling; tensors that float32 does not serve go through `_exact`."""
        weightings = self._weightings()
        self.weightings = weightings
        fast = [position for position in self.means if weightings[position].safe]
        norms = self._totals(self._combiner(weightings), fast)
        exact = [position for position in self.means if not weightings[position].safe]
        factors: dict[int, np.float32] = {}
        for position in fast:
            radius = weightings[position].radius
            norm = norms[position][0]
            if radius is None:
                continue
            if radius > 0 and not _DELICATE * radius < norm < math.inf:
                exact.append(position)
            else:
                factors[position] = np.float32(radius / norm if radius else 1.0)
        self._scale(factors)
        for position in exact:
            self._exact(position)

    def _weightings(self) -> list[_Weighting]:
        needed = list(range(len(self.rules)))
        if self.norms is None:
            norms = self._measured(needed)
        else:
            norms = dict(enumerate(zip(*self.norms, strict=True)))
        return [
            self._radial_weighting(norms[position]) if is_radial else self._average_weighting(norms[position])
            for position, is_radial in enumerate(self.is_radial)
        ]

    def _measured(self, tensors: list[int]) -> dict[int, tuple[float, ...]]:
        return self._totals(
            lambda block: tuple(sum_squares(delta[block.start : block.stop]) for delta in self.deltas), tensors
        )

    def _clipped_norms(self, norms: tuple[float, ...]) -> tuple[float, ...]:
        """Clip the norms of bounded deltas to the largest unbounded norm."""
        most = max(norm for norm, free in zip(norms, self.free, strict=True) if free) or math.inf
        return tuple(norm if free else min(norm, most) for norm, free in zip(norms, self.free, strict=True))

    def _average_weighting(self, norms: tuple[float, ...]) -> _Weighting:
        """Weight by the shares, scaling down deltas whose norm exceeds the limit."""
        lengths = self._clipped_norms(norms)
        most = self.longest * median(lengths, self.shares)
        factors = [min(length, most) / norm if norm else 1.0 for length, norm in zip(lengths, norms, strict=True)]
        return _Weighting(tuple(share * factor for share, factor in zip(self.shares, factors, strict=True)))

    def _radial_weighting(self, norms: tuple[float, ...]) -> _Weighting:
        """Coefficients share_k · radius / ‖d_k‖, so that the combination has the deltas' own scale."""
        lengths = self._clipped_norms(norms)
        moving = sum(share for share, norm in zip(self.shares, norms, strict=True) if norm)
        radius = moving * median(lengths, self.shares)
        return _Weighting(
            tuple(share * (radius / norm) if norm else 0.0 for share, norm in zip(self.shares, norms, strict=True)),
            radius,
        )

    def _totals(self, work: _BlockWork, tensors: list[int]) -> dict[int, tuple[float, ...]]:
        """Return per tensor the square roots of `work`'s results, summed in block order."""
        blocks = [block for position in tensors for block in self.blocks[position]]
        results = iter(run_blocks(self.map_blocks, work, blocks))
        totals: dict[int, tuple[float, ...]] = {}
        for position in tensors:
            rows = [next(results) for _ in self.blocks[position]]
            totals[position] = tuple(math.sqrt(sum(column)) for column in zip(*rows, strict=True))
        return totals

    def _combiner(self, weightings: list[_Weighting]) -> _BlockWork:
        """Work that puts a block's Σ c d into `out` in float32. It returns the sum of squares, or 0 of an average."""
        coefficients = [tuple(np.float32(c) for c in one.coefficients) if one.safe else () for one in weightings]

        def combine(block: _TensorRange) -> tuple[float, ...]:
            position, low, high = block
            out = self.out[low:high]
            out.fill(-0.0)  # the neutral element: 0.0 would change the sign of a zero term
            with np.errstate(all="ignore"):
                for delta, coefficient in zip(self.deltas, coefficients[position], strict=True):
                    add_multiple(delta, out, low, coefficient)
            if weightings[position].radius is not None:
                return (sum_squares(out),)
            if np.isfinite(out).all():
                self._end(block)
            else:  # a rounded sum of shares above one, times float32's largest value
                self._store_wide(block, weightings[position].coefficients)
            return (0.0,)

        return combine

    def _scale(self, factors: dict[int, np.float32]) -> None:
        def scale(block: _TensorRange) -> None:
            out = self.out[block.start : block.stop]
            with np.errstate(under="ignore"):
                np.multiply(out, factors[block.tensor], out=out)
            self._end(block)

        run_blocks(self.map_blocks, scale, [block for position in factors for block in self.blocks[position]])

    def _is_stacked(self, position: int) -> bool:
        return self.rules[position] == "lift" and is_thin(self.fragment.tensors[position])

    def _stacks(self) -> list[list[int]]:
        """List the tensors with a spectral rule: thin ones in groups of one shape, and the others alone."""
        stacks = list[list[int]]()
        growing = dict[tuple[int, ...], list[int]]()
        for position, tensor in enumerate(self.fragment.tensors):
            if self._is_stacked(position):
                stack = growing.get(tensor.shape)
                if stack is None or len(stack) * tensor.size >= STACK:
                    stack = []
                    stacks.append(stack)
                    growing[tensor.shape] = stack
                stack.append(position)
            elif self.rules[position] in SPECTRAL:
                stacks.append([position])
        return stacks

    def _spectral(self, stack: list[int]) -> None:
        masks = {block: self._changed(block) for position in stack for block in self.blocks[position]}
        done = [False]
        if self._is_stacked(stack[0]):
            segments = self.fragment.segments
            matrices = [
                Matrix(segments[at][1], self.weightings[at].coefficients if self.weightings else ()) for at in stack
            ]
            shape = self.fragment.tensors[stack[0]].shape
            done = lift_stack(shape, matrices, self.out, self.theta, self.deltas)
        for position, is_done in zip(stack, done, strict=True):
            if not is_done:
                self._transform(position)
            for block in self.blocks[position]:
                update = self.out[block.start : block.stop]
                mask = masks[block]
                if mask is not None:
                    update *= mask
                self.finish(block.start, update)

    def _changed(self, block: _TensorRange) -> NDArray[np.bool_] | None:
        """Mark the elements that a spectral rule may change, or return None for all."""
        changed: NDArray[np.bool_] = self.out[block.start : block.stop] != 0
        if changed.all():
            return None
        return changed

    def _transform(self, position: int) -> None:
        tensor, start, stop = self.fragment.segments[position]
        update = self.out[start:stop]
        rule = self.spectral[self.rules[position]]
        pairs = zip(self.weightings[position].coefficients, self.deltas, strict=True) if self.weightings else ()
        theta = None if self.theta is None else self.theta[start:stop]
        transform(tensor, update, theta, list(pairs), start, rule)

    def _exact(self, position: int) -> None:
        """One tensor in float64, rounded once at the end."""
        norms = self._totals(
            lambda b: tuple(sum_squares_exact(delta[b.start : b.stop]) for delta in self.deltas), [position]
        )[position]
        coefficients = self._average_weighting(norms).coefficients
        if self.is_radial[position]:
            weighting = self._radial_weighting(norms)
            direction = self._totals(
                lambda b: (sum_squares_exact(self._combine_wide(b, weighting.coefficients)),), [position]
            )
            radius = weighting.radius or 0.0
            norm = direction[position][0]
            if norm > CANCELLED * radius:
                coefficients = tuple(c * (radius / norm) for c in weighting.coefficients)
        run_blocks(self.map_blocks, lambda b: self._store_wide(b, coefficients), self.blocks[position])

    def _combine_wide(self, block: _TensorRange, coefficients: tuple[float, ...]) -> Float64:
        size = block.stop - block.start
        total = scratch(np.float64, size, "total")
        term = scratch(np.float64, size, "term")
        total[:] = 0.0
        with np.errstate(all="ignore"):
            for delta, coefficient in zip(self.deltas, coefficients, strict=True):
                np.copyto(term, delta[block.start : block.stop])
                np.multiply(term, coefficient, out=term)
                np.add(total, term, out=total)
        return total

    def _store_wide(self, block: _TensorRange, coefficients: tuple[float, ...]) -> None:
        total = self._combine_wide(block, coefficients)
        with np.errstate(all="ignore"):
            np.clip(total, -F32_MAX, F32_MAX, out=total)
            np.copyto(self.out[block.start : block.stop], total, casting="same_kind")
        self._end(block)
