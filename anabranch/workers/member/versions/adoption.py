"""Adoption policies, which apply a merged fragment to the live parameters.

| policy | on a merged fragment | unmerged work |
| --- | --- | --- |
| `overwrite` | θ ← Θ_new | is discarded |
| `blend` | θ ← α·θ + (1−α)·Θ_new | stays, scaled by α, and is sent again with the next contribution |
| `rebase` | θ ← Θ_new + (θ − Θ_base) + Δ_applied | stays whole, and is sent with the next contribution |

`rebase` overwrites if little work is unmerged (`workers.rebase_above`; 0.1 still merges at least 90 %). A worker with
many steps per version then loses the few made during the upload, and trains from the global model itself. It never
overwrites with a coarse codec.

Δ_applied is this worker's merged contribution (zero if rejected or late). The *encoded* Δ is added back, so the
quantization error stays in θ and is sent with the next contribution: this is error feedback.

Under every policy, the learner discards work that was rejected as non-finite or too large, since it would be rejected
again. All non-finite fragments are reset to their bases together, or they would contaminate each other.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Protocol

import numpy as np
from numpy.typing import NDArray

from anabranch.merge.names import COARSE
from anabranch.spec import WorkersSpec

Float32 = NDArray[np.float32]


@dataclass(frozen=True)
class ComingDelta:
    """A future for an update (Δ) that is still being gathered from other ranks."""

    size: int
    wait: Callable[[], Float32]


class ParameterStore(Protocol):
    """A model's live parameters and last adopted base, as one flat vector per fragment.

    Only the training thread uses it, at step boundaries. The exception is `expect`.
    """

    def delta(self, fragment: int) -> Float32:
        """Δ = Θ_base − θ as a new vector. For copied buffers it has θ itself."""

    def copy_delta(self, fragment: int) -> Float32 | ComingDelta:
        """Like `delta`, but the result may be gathered asynchronously."""

    def pushing(self, fragment: int) -> None:
        """Note that the next Δ is pushed, with all changes of its buffers since the base (`pushed_buffers.py`)."""

    def prefer_global_buffers(self, fragment: int) -> None:
        """If the next version changes the copied buffers, take those, whatever has happened to them here."""

    def expect(self, fragment: int, theta: Float32, applied: Float32 | None) -> None:
        """Hint that the fragment will next adopt `theta`, which includes this worker's `applied` Δ."""

    def load(self, fragment: int, theta: Float32) -> None:
        """Make `theta` both live parameters and base."""

    def blend(self, fragment: int, theta: Float32, alpha: float) -> bool:
        """θ ← α·θ + (1−α)·`theta`, and `theta` is the base. False, and nothing changed, if θ is not finite."""

    def rebase(self, fragment: int, theta: Float32, applied: Float32 | None) -> bool:
        """θ ← `theta` + (θ − Θ_base) + `applied`; `theta` becomes the base. Returns False if θ is not finite."""

    def recover(self, fragment: int) -> bool:
        """θ ← Θ_base if θ is not finite. Returns whether it was reset."""

    def initial(self, fragment: int) -> Float32:
        """The live parameters, before anything was adopted."""


class Adoption(Protocol):
    """A policy for applying a new version of the global weights to a worker's live parameters."""

    keeps: ClassVar[bool]  # whether unmerged work stays in the parameters

    def carry(
        self, store: ParameterStore, fragment: int, theta: Float32, applied: Float32 | None, unmerged: float
    ) -> bool:
        """Adopt `theta` and keep unmerged work, or return False if the caller must overwrite instead. `applied` is
        this worker's merged Δ as sent, and `unmerged` is the fraction of tokens since the base that it excludes."""


class Overwrite:
    """The adoption policy that replaces the local weights with the global ones (Decoupled DiLoCo, α = 0)."""

    keeps: ClassVar[bool] = False

    def carry(
        self, store: ParameterStore, fragment: int, theta: Float32, applied: Float32 | None, unmerged: float
    ) -> bool:
        return False


@dataclass(frozen=True)
class Blend:
    """The adoption policy that mixes global and local weights, keeping `alpha` of the local (Streaming DiLoCo)."""

    keeps: ClassVar[bool] = True
    alpha: float = 0.5

    def carry(
        self, store: ParameterStore, fragment: int, theta: Float32, applied: Float32 | None, unmerged: float
    ) -> bool:
        return store.blend(fragment, theta, self.alpha)


@dataclass(frozen=True)
class Rebase:
    """The adoption policy that adds unmerged work to the new global weights, if its fraction is at least `above`."""

    keeps: ClassVar[bool] = True
    above: float = 0.0

    def carry(
        self, store: ParameterStore, fragment: int, theta: Float32, applied: Float32 | None, unmerged: float
    ) -> bool:
        return unmerged >= self.above and store.rebase(fragment, theta, applied)


POLICIES: dict[str, type[Adoption]] = {"overwrite": Overwrite, "blend": Blend, "rebase": Rebase}


def adoption_of(settings: WorkersSpec) -> Adoption:
    if settings.adoption == "blend":
        return Blend(settings.blend_alpha)
    if settings.adoption == "rebase":
        return Rebase(0.0 if settings.codec in COARSE else settings.rebase_above)
    return POLICIES[settings.adoption]()
