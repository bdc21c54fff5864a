"""One version of a fragment, as the synchronizer holds it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from anabranch.merge.fragments import Layout
from anabranch.merge.version_parts import Part
from anabranch.model import Float32
from anabranch.queue.protocol import messages

MEMBERS: tuple[Part, ...] = ("theta", "difference")  # the parts that members fetch
LEADERS: tuple[Part, ...] = ("rest", "momentum")  # not read during training


@dataclass
class Version:
    """One version of a fragment's global weights, with its blob references. `momentum` None: zeros, or not needed."""

    theta: Float32  # [size]; [0] where only its payloads are known
    momentum: Float32 | None
    claims: dict[Part, messages.Claim] = field(default_factory=dict)
    exact: int = 0  # elements at the end that are never rounded
    worker_weights: memoryview | None = None  # the workers' copy; None: Θ, rounded to bfloat16
    merge_s: float = 0.0  # time to compute it, which includes the upload if a merger did
    upload_s: float = 0.0

    @classmethod
    def stored(cls, claims: dict[Part, messages.Claim], exact: int) -> Version:
        """Return a version with blob references but no tensors."""
        return cls(np.empty(0, np.float32), None, claims, exact)

    @property
    def is_here(self) -> bool:
        """Whether this process has the tensors."""
        return self.theta.size > 0

    @property
    def theta_claim(self) -> messages.Claim:
        return self.claims["theta"]


class ModelVersions(NamedTuple):
    """A whole model: one version of each fragment."""

    layout: Layout
    versions: list[Version]
    description: Mapping[str, Any]  # metadata for exports; empty if no worker sent any
