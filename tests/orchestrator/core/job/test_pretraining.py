"""A job's merges take the orthogonal outer step only while several workers pre-train on fresh tokens."""

from types import SimpleNamespace

import numpy as np
import pytest

from anabranch.merge.next_version import VersionData, next_version
from anabranch.model import layout_for, merger_for
from anabranch.spec import RunSpec
from tests.support.core.job_fleet import Fleet


@pytest.mark.parametrize(
    ("findings", "epoch_steps", "is_orthogonal"),
    [
        (["fresh", "fresh"], 0, True),
        (["fresh", ""], 10, True),
        (["fresh", "fresh"], 8, False),
        (["fresh", "repeated"], 0, False),
        (["", ""], 0, False),
        (["fresh"], 0, False),
    ],
)
def test_the_workers_findings_and_the_epochs_decide(findings, epoch_steps, is_orthogonal):
    fleet = Fleet(steps=40)
    fleet.recipe = fleet.recipe.model_copy(update={"averaged": True, "plain": True, "epoch_steps": epoch_steps})
    for number, finding in enumerate(findings):
        fleet.join(f"w{number}")
        fleet.world.sharing[f"w{number}"].pretraining = SimpleNamespace(finding=finding)
    fleet.finish()
    assert sum("orthogonal outer step" in note for note in fleet.events("job")) == is_orthogonal


def test_such_a_merge_gives_all_directions_about_the_same_step():
    [fragment] = layout_for(RunSpec(), [("weight", [16, 16])]).fragments
    delta = np.diag(np.linspace(1, 10, 16, dtype=np.float32)).ravel()
    old = VersionData(0 * delta)
    options = {"averaged": True, "plain": True, "orthogonal": True}
    version = next_version(merger_for(RunSpec()), fragment, old, [delta] * 2, [1, 1], broadcast="fp32", **options)
    steps = -np.diag(version.theta.reshape(16, 16))
    assert 0 < steps.max() < 2 * steps.min()
    assert np.linalg.norm(steps) == pytest.approx(np.linalg.norm(delta), rel=0.01)
