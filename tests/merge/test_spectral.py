"""The rules `lift` and `orthogonal`, and what they do to each kind of tensor."""

import numpy as np
import pytest

from anabranch.merge.average import MergeRules, merge_fragment
from anabranch.merge.codecs import decode, encode
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.merger import Merger
from anabranch.merge.outer import OuterOptimizer
from anabranch.model import merger_for
from anabranch.spec import RunSpec, parse_spec

both_rules = pytest.mark.parametrize("rule", ["lift", "orthogonal"])


def noise(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def with_spectrum(values, shape=(8, 24)):
    left, _, right = np.linalg.svd(noise(*shape), full_matrices=False)
    return ((left * values) @ right).astype(np.float32)


def merged(rules, *updates, name="w"):
    fragment = Fragment(0, (TensorSpec(name, updates[0].shape),))
    rules = MergeRules(rules) if isinstance(rules, str) else rules
    return merge_fragment(fragment, [u.ravel() for u in updates], [1.0] * len(updates), rules).reshape(
        updates[0].shape
    )


@pytest.mark.parametrize("shape", [(8, 24), (24, 8)])
@pytest.mark.parametrize("workers", [1, 3])
def test_the_default_keeps_strong_directions_and_raises_weak_ones(shape, workers):
    values = np.array([10, 6, 2, 1, 1, 0.5, 0.5, 0.01])
    expected = [10, 6, *[np.sqrt(np.mean(values**2))] * 5, 0.3]
    found = merged(merger_for(RunSpec()).rules, *[with_spectrum(values, shape)] * workers)
    np.testing.assert_allclose(found, with_spectrum(expected, shape), atol=1e-3)


def lifted_in_float64(update):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("anabranch.merge.spectrum.float32_eigh", np.linalg.eigh)
        return merged("lift", update)


@pytest.mark.parametrize("weakest", [1e-1, 1e-3, 1e-9])
def test_lift_in_float32_differs_from_float64_far_less_than_int4_rounds(weakest, monkeypatch):
    update = with_spectrum(np.geomspace(1, weakest, 128), (128, 200))
    expected = lifted_in_float64(update)
    monkeypatch.delattr(np.linalg, "eigh")  # The faster function must really be used.
    found = merged("lift", update)
    assert 0 < np.linalg.norm(found - expected) < 1e-3 * np.linalg.norm(expected)


def test_lift_works_without_numpys_private_function(monkeypatch):
    update = noise(80, 100)
    expected = lifted_in_float64(update)
    monkeypatch.setattr("anabranch.merge.spectrum.import_module", lambda name: object())
    assert np.array_equal(merged("lift", update), expected)


@pytest.mark.parametrize("shape", [(8, 24), (24, 8)])
def test_lift_damps_only_the_direction_in_which_workers_pull_against_each_other(shape):
    updates = [with_spectrum([first, 8, 1, 1, 1, 1, 1, 1], shape) for first in (30, 30, -30)]
    radial, lifted = merged("radial", *updates), merged("lift", *updates)
    contested, shared = (with_spectrum(np.eye(8)[index], shape) for index in (0, 1))
    assert 0 < np.vdot(lifted, contested) < 0.2 * np.vdot(radial, contested)
    assert np.vdot(lifted, shared) == pytest.approx(np.vdot(radial, shared), rel=1e-4)


@pytest.mark.parametrize("scales", [(0, 0), (1e-40, 1e-40), (1e-17, 1), (1e16, 1e16), (1, 1, 5e37), (5e37, 5e37)])
def test_lift_stays_finite_and_bounded_at_any_scale(scales):
    updates = [noise(8, 24, seed=seed) * np.float32(scale) for seed, scale in enumerate(scales)]
    lifted, radial = (np.linalg.norm(merged(rule, *updates).astype(float)) for rule in ("lift", "radial"))
    assert 0.5 * radial <= lifted <= np.sqrt(2) * radial


@both_rules
@pytest.mark.parametrize(("name", "rows"), [("moe.w1", 32), ("mlp.experts.lora_A", 4)])
def test_stacked_experts_merge_as_separate_matrices(rule, name, rows):
    update = noise(4, rows, 48) * np.float32([1, 1, 0.2, 0.02])[:, None, None]
    np.testing.assert_array_equal(merged(rule, update, name=name), [merged(rule, expert) for expert in update])


@both_rules
@pytest.mark.parametrize("shape", [(32, 16, 3), (32, 16, 3, 3)])
def test_a_convolution_is_one_matrix(rule, shape):
    update = noise(*shape)
    np.testing.assert_array_equal(merged(rule, update).reshape(32, -1), merged(rule, update.reshape(32, -1)))


@both_rules
@pytest.mark.parametrize("shape", [(32, 1, 3, 3), (32, 1, 31)])
def test_depthwise_filters_are_not_mixed(rule, shape):
    np.testing.assert_array_equal(merged(rule, noise(*shape)), noise(*shape))


@both_rules
def test_the_row_of_a_class_that_was_hardly_trained_keeps_its_update(rule):
    update = noise(10, 64)
    update[9] *= 0.02
    np.testing.assert_array_equal(merged(rule, update), [*merged(rule, update[:9]), update[9]])


@both_rules
def test_rows_changed_only_by_weight_decay_keep_their_update(rule):
    theta, update = noise(100, 64, seed=1), noise(100, 64)
    update[5:] = 0.1 * theta[5:]
    sent = decode("int4", encode("int4", update.ravel()), update.size)
    fragment = Fragment(0, (TensorSpec("table", theta.shape),))
    new, _ = Merger(MergeRules(rule), OuterOptimizer(1.0, 0.0)).advance(fragment, theta.ravel(), None, [sent], [1.0])
    unchanged = (new == theta.ravel() - sent).reshape(theta.shape).all(axis=1)
    assert unchanged.tolist() == [False] * 5 + [True] * 95


@pytest.mark.parametrize(
    ("setting", "description", "matrix", "table"),
    [
        ("auto", {}, "lift", "lift"),
        ("auto", {"from_scratch": True, "embeddings": ["table"]}, "orthogonal", "radial"),
        ("average", {"from_scratch": True}, "average", "average"),
        ("auto", {"from_scratch": "no", "embeddings": [["table"]]}, "lift", "lift"),
        ("auto", {"embeddings": 7}, "lift", "lift"),
    ],
)
def test_the_description_of_the_model_selects_the_rules(setting, description, matrix, table):
    rules = merger_for(parse_spec({"merge": {"matrix": setting}}), description).rules
    assert [rules.rule(TensorSpec(name, (32, 32))) for name in ("w", "table")] == [matrix, table]


DEFAULT = merger_for(RunSpec()).rules
large_shapes = pytest.mark.parametrize("shape", [(260, 600), (600, 260)])


@pytest.mark.slow
@large_shapes
@pytest.mark.parametrize("decay", [0, 0.5, 1, 1.5])
def test_the_default_approximates_lift_on_large_matrices(shape, decay):
    update = with_spectrum(np.arange(1, 261.0) ** -decay, shape)
    found, exact = merged(DEFAULT, update), merged("lift", update)
    assert not np.array_equal(found, exact)
    assert np.vdot(found, exact) > 0.8 * np.linalg.norm(found) * np.linalg.norm(exact)
    assert np.linalg.norm(found) <= np.sqrt(2) * np.linalg.norm(update)
    before, after = (np.linalg.svd(matrix, compute_uv=False) for matrix in (update, found))
    assert after[0] == pytest.approx(before[0], rel=0.03)
    assert (after > 0.999 * before).all()
    assert after[80] > 0.99 * (1 + decay**2 / 2) * before[80]


@large_shapes
def test_the_default_damps_a_contested_direction_of_a_large_matrix(shape):
    updates = [with_spectrum([first, 40, *[1] * 258], shape) for first in (90, 90, -90)]
    radial, lifted = merged("radial", *updates), merged(DEFAULT, *updates)
    contested, shared = (with_spectrum(np.eye(260)[index], shape) for index in (0, 1))
    assert 0 < np.vdot(lifted, contested) < 0.2 * np.vdot(radial, contested)
    assert np.vdot(lifted, shared) == pytest.approx(np.vdot(radial, shared), rel=0.02)


@pytest.mark.parametrize("scale", [0, 1e-40, 1e-17, 1, 1e15, 1e37])
@both_rules
def test_a_large_update_of_rank_one_is_unchanged_at_any_scale(rule, scale):
    update = np.ones((260, 1), np.float32) * noise(1, 300) * np.float32(scale)
    np.testing.assert_allclose(merged(MergeRules(rule, truncated=True), update), update, rtol=0.01, atol=1e-3 * scale)


@large_shapes
def test_from_scratch_the_strong_directions_of_a_large_matrix_are_flattened(shape):
    update = with_spectrum([90, 50, 30, *[1] * 257], shape)
    values = np.linalg.svd(merged(merger_for(RunSpec(), {"from_scratch": True}).rules, update), compute_uv=False)
    np.testing.assert_allclose(values, np.linalg.norm(update) / np.sqrt(260), rtol=0.1)
