"""The choice behind `merge.weighting = "auto"`.

Token weights are best while all workers draw from one distribution. If the data differs, they let the fast sites
drown out the slow ones. A private dataset alone does not tell these cases apart, because every custom loop has one.
The updates do: on the same data, a light worker agrees with the merges at least as much as a heavy one, but a site
that is drowned out keeps pulling against them. The choice is final, since balanced weights remove that evidence.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core.instructions import Instruction, Send
from anabranch.orchestrator.core.members import agreement, datasets
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status.findings import several
from anabranch.queue.protocol.messages import Setting
from anabranch.spec import AUTO

UNEQUAL_WEIGHT_RATIO = 1.5  # Token weights are unequal from this ratio of the largest to the smallest.
OPPOSED_COSINE = -0.1  # mean cosine with recent merges; light workers on the same data stay above it


def choose(state: State) -> Iterator[Instruction]:
    """Balance the weights once token weights drown out a site with its own data."""
    if state.spec.merge.weighting != AUTO:
        return
    workers = [m for m in state.members.values() if m.live and m.standing.measured >= agreement.MIN_COMPARISONS]
    heaviest = max((m.weight for m in workers if m.standing.agreement >= agreement.MEANINGFUL_COSINE), default=0.0)
    drowned = [
        m.name
        for m in workers
        if m.standing.agreement <= OPPOSED_COSINE
        and UNEQUAL_WEIGHT_RATIO * m.weight <= heaviest
        and not datasets.must_agree(state, m)
    ]
    if drowned:
        value = balanced(state)
        names = several(sorted(drowned))
        state.spec = state.spec.changed("merge.weighting", value)
        reason = f"merge.weighting = {value}: the data of {names} differs from that of faster workers"
        yield Send(reason, Setting(key="merge.weighting", value=value), "set")


def balanced(state: State) -> str:
    """Return the weighting for sites with different data: by dataset size if every size is known."""
    sizes = datasets.sizes(state)
    known = all(member.incarnation in sizes for member in state.members.values() if member.live and member.last_round)
    return "dataset" if known else "equal"
