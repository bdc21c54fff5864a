"""Detects that merging or storing versions, and not the workers' links, limits how often the run synchronizes."""

from __future__ import annotations

from collections import defaultdict, deque

from anabranch._util.values import brief
from anabranch.orchestrator.core.rounds.grace import GRACE_HEADROOM
from anabranch.orchestrator.core.rounds.inner_steps import H_CHOICES
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status.findings import Finding

SAMPLES_KEPT = 2  # samples per fragment; the fastest counts, which filters out stalls
MIN_S = 0.1  # Faster rounds are dominated by fixed costs, which the remedies do not lower.
MIN_SHARE = 0.25  # With a smaller share of the round or of H, the cause lies elsewhere.


class Bottleneck:
    """Detects that merging or storing versions, and not the network, limits how often the run synchronizes."""

    def __init__(self) -> None:
        self._samples = defaultdict[int, deque[tuple[float, float]]](lambda: deque(maxlen=SAMPLES_KEPT))

    def committed(self, fragment: int, merging_s: float, storing_s: float) -> None:
        self._samples[fragment].append((merging_s, storing_s))

    def finding(self, state: State) -> Finding | None:
        """Return a finding if the host's own merging and storing hold the rounds back."""
        rounds = state.pacing
        step_s = state.averages.step_s
        best = [min(samples, key=sum) for samples in self._samples.values() if len(samples) == SAMPLES_KEPT]
        training = not (state.paused or state.stopped) and any(m.live and m.is_worker for m in state.members.values())
        if not step_s or not training or len(best) < rounds.fragments:
            return None
        merging_s, storing_s = (sum(column) / len(best) for column in zip(*best, strict=True))
        steps = rounds.fragments * (merging_s + storing_s) / (rounds.in_flight * step_s)
        if merging_s + storing_s < max(MIN_S, MIN_SHARE * state.averages.takes_s):
            return None
        if steps > rounds.inner_steps:
            effect = f"stretches a cycle to at least {steps:.0f} steps (H = {rounds.inner_steps})"
        elif (
            rounds.adaptive
            and H_CHOICES[0] < min(rounds.inner_steps, GRACE_HEADROOM * steps) >= MIN_SHARE * rounds.inner_steps
        ):
            effect = f"forces H up to {rounds.inner_steps}"
        else:
            return None
        times = f"a fragment takes {brief(merging_s)} s to merge and {brief(storing_s)} s to store"
        if storing_s > merging_s:
            remedy = "give the server a faster disk or a faster link to the synchronizer; see anabranch doctor URL"
            return Finding("slow storage", f"the server {effect}: {times}", remedy)
        remedy = "give it more cores, or merge on more machines: anabranch merger URL"
        return Finding("slow merging", f"the synchronizer's CPU {effect}: {times}", remedy)
