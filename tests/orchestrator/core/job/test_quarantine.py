"""Near convergence, the updates of a job's healthy workers correlate with its merges only by chance."""

import pytest

from anabranch.orchestrator.core.members import agreement
from anabranch.orchestrator.core.state import Standing
from tests.support.core.loop_job import LoopJob


@pytest.mark.parametrize(
    ("own", "others", "uncorrelated", "is_quarantined"),
    [
        pytest.param(-0.003, 0.027, 0, False, id="as measured"),
        pytest.param(-0.04, 0.04, 0, False, id="bad luck"),
        pytest.param(-0.1, 0.1, 0, True, id="inverted"),
        pytest.param(-0.001, 0.05, 16, True, id="noise"),
    ],
)
def test_only_a_clear_disagreement_quarantines_a_worker(own, others, uncorrelated, is_quarantined):
    state = LoopJob("a", "b", "c", "d").bench.state
    first, *rest = state.members.values()
    first.standing = Standing(own, uncorrelated, measured=100)
    for member in rest:
        member.standing = Standing(others, measured=100)
    list(agreement._look(state))
    assert first.standing.aside == is_quarantined
