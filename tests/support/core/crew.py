"""Workers whose updates and token counts a test controls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from anabranch.orchestrator.core import events as ev
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status.diagnosis import findings
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.queue.protocol.messages import RangeRequest
from anabranch.simulate.engine import Engine
from tests.support.core.bench import Bench, cycle, make_spec, one, only

HONEST = ("ann", "bob", "cid", "dot")
LIAR = "mallory"
MILLION = 10**6


class Crew(Bench):
    """Four honest workers and one more. Tests set what the synchronizer measures. `own` have their own data."""

    def __init__(
        self, make_core: Callable[[State], Any] | None = None, *, first_step_s: float = 0.125, own: Sequence[str] = ()
    ) -> None:
        self._make_core = make_core
        self.lengths: dict[str, float] = {}
        self.cosines: dict[str, float | None] = {}
        super().__init__(make_spec(quorum=3))
        for name in (*HONEST, LIAR):
            self.join(name)
            self.puppets[name].step_s = first_step_s
            if name not in own:
                self.ask_for_data(name)
        self.steps(**dict.fromkeys(self.puppets, 1))

    def ask_for_data(self, name: str, items: int = 6000) -> None:
        incarnation = self.puppets[name].incarnation
        self.say(name, RangeRequest(incarnation=incarnation, items=items, fingerprint="a" * 16, wanted=1, after=0))

    def make_engine(self, state: State) -> Engine:
        return Engine(state, self, self._make_core) if self._make_core else super().make_engine(state)

    def fetched(self, offer: ev.Offer, length: float | None = None) -> list[do.Instruction]:
        where = offer.message.incarnation, offer.sender, offer.entry
        measured = self.lengths.get(offer.sender, 1.0) if length is None else length
        return self.send(ev.Fetched(*where, measured, self.cosines.get(offer.sender, 0.2)))

    def cycles(self, count: int) -> None:
        for _ in range(count):
            cycle(self)

    def member(self, name: str = LIAR) -> Any:
        return next(member for member in self.state.members.values() if member.name == name)

    def weight(self) -> float:
        """Of the liar in the last merge, in those of an honest one."""
        parts = {offer.sender: weight for offer, weight in only(do.Merge, self.log)[-1].parts}
        return parts[LIAR] / parts[HONEST[0]]


def claim(crew: Crew, tokens: int, steps: int = 4) -> list[do.Instruction]:
    """Everybody contributes to a fragment, the liar with these figures; it is merged."""
    crew.steps(**dict.fromkeys((*HONEST, LIAR), 4))
    puppet = crew.puppets[LIAR]
    puppet.held[0] = puppet.pending[0] = tokens  # its heartbeats say the same
    said = [i for name in HONEST for i in crew.contribute(name)]
    said += crew.contribute(LIAR, tokens=tokens, steps=steps)
    return crew.merge(one(do.Merge, said))


ALL = (*HONEST, LIAR)


def finding(crew: Crew, kind: str) -> Finding | None:
    return next((found for found in findings(crew.state, crew.now) if found.kind == kind), None)
