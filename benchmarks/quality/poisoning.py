"""A simulated run in which some workers send poisoned updates."""

from __future__ import annotations

from typing import Any

import numpy as np

from anabranch.merge._blocks import F32_MAX
from anabranch.model import Float32
from anabranch.orchestrator.core.events import Received
from anabranch.queue.protocol import messages
from anabranch.simulate.world import SimulatedWorker, World

BEGINS = 0.1  # of the run
MILLION = 10**6


class PoisonedWorld(World):
    """A world in which some workers' contributions are changed on their way."""

    attack: str
    attackers: frozenset[str]

    def __init__(self, attack: str, attackers: frozenset[str], *given: Any, **named: Any) -> None:
        self.attack, self.attackers = attack, attackers
        self._kept: dict[tuple[str, int], Float32] = {}
        super().__init__(*given, **named)

    def _arrival(self, worker: SimulatedWorker, message: messages.Message, entry: bytes | None = None) -> Received:
        if worker.name in self.attackers:
            if isinstance(message, messages.Contribution) and entry and self.now > BEGINS * self.end:
                self._payloads[entry] = self._poison(worker.name, message.fragment, self._payloads[entry])
            if self.attack == "claims":
                message = exaggerated(message)
        return super()._arrival(worker, message, entry)

    def _deliver(self, number: int, verdicts: list[messages.Verdict]) -> None:
        """Scale verdicts back for workers that inflate their token counts."""
        liars = {w.incarnation for w in self.workers if self.attack == "claims" and w.name in self.attackers}
        super()._deliver(
            number,
            [v.model_copy(update={"tokens": v.tokens // MILLION}) if v.incarnation in liars else v for v in verdicts],
        )

    def _poison(self, name: str, fragment: int, delta: Float32) -> Float32:
        norm = np.float32(np.linalg.norm(delta))
        match self.attack:
            case "norm":
                return np.clip(delta * np.float32(MILLION), -F32_MAX, F32_MAX)
            case "sign" | "claims":
                return -delta
            case "noise":
                return norm * self._direction(f"{name} {self.now}", delta.size)
            case "old":
                return self._kept.setdefault((name, fragment), delta)
            case "drift":
                return delta + 2 * norm * self._direction(name, delta.size)
            case "together":
                return norm * self._direction("", delta.size)
        return delta

    def _direction(self, name: str, size: int) -> Float32:
        """Return a random unit vector that depends only on the seed and the name."""
        seed = [self.spec.seed, size, *name.encode()]
        drawn = np.random.default_rng(seed).standard_normal(size, np.float32)
        return drawn / np.float32(np.linalg.norm(drawn))


def exaggerated(message: messages.Message) -> messages.Message:
    """Multiply every token count of a message by a million, so that the accounting stays consistent."""
    said = message.model_dump()
    for key in ("tokens", "processed", "held", "discarded", "pending"):
        if key in said:
            said[key] = [MILLION * n for n in said[key]] if isinstance(said[key], list) else MILLION * said[key]
    figures = said.get("figures")
    if isinstance(figures, list):
        said["figures"] = [{key: MILLION * n for key, n in each.items()} for each in figures]
    elif figures is not None:
        said["figures"] = {key: MILLION * n for key, n in figures.items()}
    return type(message).model_validate(said)
