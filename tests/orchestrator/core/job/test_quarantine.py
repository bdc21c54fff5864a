"""Near convergence, the updates of a job's healthy workers correlate with its merges only by chance."""

import pytest

from anabranch.orchestrator.core.members import agreement
from anabranch.orchestrator.core.state import REVISION, Standing
from tests.support.core.loop_job import LoopJob


@pytest.mark.parametrize(
    ("revision", "own", "others", "uncorrelated", "is_quarantined"),
    [
        pytest.param(16, -0.003, 0.027, 0, True, id="an old journal"),
        pytest.param(REVISION, -0.003, 0.027, 0, False, id="as measured"),
        pytest.param(REVISION, -0.04, 0.04, 0, False, id="bad luck"),
        pytest.param(REVISION, -0.1, 0.1, 0, True, id="inverted"),
        pytest.param(REVISION, -0.001, 0.05, 16, True, id="noise"),
    ],
)
def test_only_a_clear_disagreement_quarantines_a_worker(revision, own, others, uncorrelated, is_quarantined):
    state = LoopJob("a", "b", "c", "d").bench.state
    state.revision = revision
    first, *rest = state.members.values()
    first.standing = Standing(own, uncorrelated, measured=100)
    for member in rest:
        member.standing = Standing(others, measured=100)
    list(agreement._look(state))
    assert first.standing.aside == is_quarantined
