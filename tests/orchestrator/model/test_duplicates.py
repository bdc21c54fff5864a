"""Workers that train on the same batches are reported, and workers that merely agree are not."""

from __future__ import annotations

import numpy as np
import pytest

from anabranch.orchestrator.model.duplicates import MAX_WORKERS_TRACKED, MERGES_UNTIL_FORGOTTEN, Duplicates
from tests.support.core.crew import ALL, Crew, finding
from tests.support.harness import bench, make_spec
from tests.support.mergers import all_elsewhere, merging
from tests.support.wait import wait_until


def noise(*seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(2048, np.float32)


def train(duplicates: Duplicates, seeds: dict[str, int], merges: range) -> Duplicates:
    """Each update is a common gradient, which makes all cosines exceed 0.99, plus batch noise and dropout noise."""
    for merge in merges:
        duplicates.merged(
            (name, 20 * noise(0) + noise(1, seed, merge) + 0.3 * noise(2, index, merge))
            for index, (name, seed) in enumerate(seeds.items())
        )
    return duplicates


def test_only_shared_batches_make_twins_and_another_seed_ends_that():
    found = train(Duplicates(), {"a": 1, "b": 1, "c": 2}, range(16))
    assert [found.twin(name) for name in "abc"] == ["b", "a", ""]
    train(found, {"a": 1, "b": 3}, range(16, 19))
    assert found.twin("a") == ""


def test_weight_decay_alone_makes_no_twins():
    found = Duplicates()
    for merge in range(16):
        found.merged((name, 0.99**merge * noise(0)) for name in "ab")
    assert found.twin("a") == ""


def test_a_bounded_number_is_compared_and_absent_workers_make_room():
    seeds = {str(index): 1 for index in range(2 * MAX_WORKERS_TRACKED)}
    found = train(Duplicates(), seeds, range(16))
    assert sum(bool(found.twin(name)) for name in seeds) == MAX_WORKERS_TRACKED
    train(found, {"0": 2, "a": 1, "b": 1}, range(16, 32 + MERGES_UNTIL_FORGOTTEN))
    assert [found.twin(name) for name in "a01"] == ["b", "", None]


def test_the_finding_needs_most_fragments_and_a_live_twin():
    crew = Crew(own=ALL)
    crew.cycles(1)
    crew.member("ann").twins = {0: "bob", 1: ""}
    assert finding(crew, "duplicate batches") is None
    crew.member("ann").twins[1] = "bob"
    found = finding(crew, "duplicate batches")
    assert found.says.startswith("ann and bob send nearly identical updates")
    assert "session.data_seed" in found.remedy
    crew.leave("bob")
    assert finding(crew, "duplicate batches") is None


@pytest.mark.parametrize("mergers", [(), ("merger",)])
async def test_twins_reach_the_core_from_whichever_process_merges(run_url, run_name, mergers):
    def by_version(seed):
        """The batch depends on the version and not on the step, so that the test does not depend on timing."""

        def step(store, number):
            for theta, base in zip(store.theta, store.base, strict=True):
                theta += np.float32(1e-3) * noise(seed, int(base.view(np.uint32).sum()))

        return step

    task = {"options": {"tensors": 2, "size": 2048}}
    spec = make_spec(run_name, task=task, rounds={"quorum": 3}, workers={"adoption": "overwrite"})
    async with bench(run_url, spec) as run, merging(run.url, *mergers):
        for name, seed in {"a": 1, "b": 1, "c": 2}.items():
            run.add(name, train=by_version(seed))
        if mergers:
            await all_elsewhere(run)
        await wait_until(
            lambda: {m.name: m.twins.get(0) for m in run.state.members.values()} == {"a": "b", "b": "a", "c": ""},
            "a and b are twins",
        )
