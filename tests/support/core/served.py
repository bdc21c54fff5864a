"""Fleets in virtual time of which some machines also serve requests."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from anabranch.orchestrator.core.state import Member
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.messages import Load, Recall
from anabranch.simulate.fleet import Idle, tiny_layout
from anabranch.simulate.world import World
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.member.synthetic import NumpyStore

EVERY_S = 60.0


def waves(now: float) -> float:
    """A pressure that rises and falls every two minutes, from 0 to 1."""
    return (0.5 + 0.5 * math.sin(now / 20)) ** 2


class _Listening(World):
    """Keeps what members are told."""

    def __post_init__(self) -> None:
        self.heard: list[tuple[float, messages.Message]] = []
        super().__post_init__()

    def receive(self, number: int, message: messages.Message, reason: str) -> None:
        self.heard.append((self.now, message))
        super().receive(number, message, reason)


@dataclass
class Fleet:
    """`served` workers on machines that also serve, and others that only train. P = 4, one step a second."""

    settings: dict[str, Any] = field(default_factory=dict)
    served: int = 1
    others: int = 0
    quorum: int = 1
    adoption: str = "rebase"
    pressure: Callable[[float], float | None] = waves
    end: float = 1800.0
    spec: RunSpec | None = None  # instead of `settings`, `quorum` and `adoption`

    def __post_init__(self) -> None:
        spec = self.spec or parse_spec(
            {
                "rounds": {"fragments": 4, "quorum": self.quorum},
                "workers": {"adoption": self.adoption},
                "serving": {"every_s": EVERY_S, **self.settings},
            }
        )
        layout = tiny_layout(spec.rounds.fragments)
        theta = [NumpyStore(layout).initial(fragment.index) for fragment in layout.fragments]
        self.world = _Listening(spec, layout, theta, self.end)
        self.heard = self.world.heard
        for number in range(self.served + self.others):
            worker = self.world.add(f"w{number}", 1.0, Idle(NumpyStore(layout)), up_s=0.3, down_s=0.3)
            if number < self.served:
                worker.load = lambda: Load(pressure=self.pressure(self.world.now))

    def run(self) -> Fleet:
        self.world.run()
        return self

    def members(self) -> list[Member]:
        return [m for _, m in sorted(self.world.state.members.items())][: self.served]

    def recalls(self) -> list[float]:
        return [now for now, message in self.heard if isinstance(message, Recall)]

    def synchronizations(self) -> list[int]:
        return [m.serving.synchronizations for m in self.members() if m.serving is not None]
