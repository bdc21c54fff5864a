"""Which link the planner takes for the slow one."""

import pytest

from anabranch.orchestrator.planning.network import LinkEstimates
from tests.support.core.loop_job import LoopJob


def test_first_measurements_that_arrive_one_by_one_prove_no_slow_link_of_a_workers_own():
    job = LoopJob("near", "a", "b", "c")
    state = job.bench.state
    links = LinkEstimates()
    for name, update_s in {"near": 0.1, "a": 6.0, "b": 6.0, "c": 6.0}.items():
        job.report(name, transfer_s=update_s / len(state.fragments))
        links.observe(state, state.members.keys(), 1.0)
    assert links.host_s == pytest.approx(2)
    assert [links.own_s(number) for number in links.far] == pytest.approx([2, 2, 2])
