"""How long the synchronizer takes to merge a fragment, as a function of its tensors.

The constants are fitted to `next_version` and the stored parts with the default codecs on one core of an AMD EPYC.
`python -m benchmarks.speed.merge_time` measures them again. The server's time to store a version is not included.
"""

from __future__ import annotations

from anabranch.merge.average import MergeRules
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.matrices import matrix_shape
from anabranch.merge.spectrum import SPECTRAL
from anabranch.merge.truncated import EXACT_UP_TO, RANK

#: Seconds for each unit of `work`.
COSTS = (5.5e-4, 6.9e-9, 1e-9, 5.4e-11, 2.6e-10)


def work(fragment: Fragment, rules: MergeRules, workers: int) -> tuple[int, ...]:
    """Count tensors, elements, elements of all updates, and m²·n and m³ over the m × n matrices (m ≤ n)."""
    spectral = [matrix_shape(tensor) for tensor in fragment.tensors if rules.rule(tensor) in SPECTRAL]
    matrices = [(shape[0], min(shape[1:]), max(shape[1:])) for shape in spectral if shape is not None]
    if rules.truncated:  # A large matrix costs as much as a decomposition of 4 · RANK rows.
        matrices = [(c, m, n) if m <= EXACT_UP_TO else (c, 4 * RANK, m * n // (4 * RANK)) for c, m, n in matrices]
    return (
        len(fragment.tensors),
        fragment.size,
        fragment.size * workers,
        sum(count * m * m * n for count, m, n in matrices),
        sum(count * m**3 for count, m, _ in matrices),
    )


def merge_seconds(fragment: Fragment, rules: MergeRules, workers: int) -> float:
    """Estimate the time from closing a round with so many updates to its new version."""
    return sum(cost * units for cost, units in zip(COSTS, work(fragment, rules, workers), strict=True))


def typical_fragment(parameters: float, fragments: int, rank: int | None = None) -> Fragment:
    """Return one fragment of a transformer of which only the size is known, or of its LoRA adapters of this rank."""
    # A transformer has 12 × layers × width² parameters, and is about 80 times as wide as it is deep.
    width = max(1, round((80 * parameters / 12) ** (1 / 3)))
    shape = (rank, 4096) if rank else (width, 3 * width)
    count = max(1, round(parameters / fragments / (shape[0] * shape[1])))
    columns = max(1, round(parameters / fragments / count / shape[0]))
    return Fragment(0, tuple(TensorSpec(f"matrix{index}", (shape[0], columns)) for index in range(count)))
