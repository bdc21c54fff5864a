"""Versions as differences: everybody holds the same bits, and what four bits round away follows later."""

import numpy as np
import pytest

from anabranch.errors import UnusablePayload
from anabranch.merge import _blocks, kernels
from anabranch.merge.codecs import decode, encode, encoded_bytes
from anabranch.merge.version_parts import complete, differ, follow, lack, split, stored_parts

SIZES = [7, 64, 200, _blocks.BLOCK + 9]


def versions(size, count, step=0.01):
    random = np.random.default_rng(size)
    theta = (0.05 * random.standard_normal(size)).astype(np.float32)
    for _ in range(count):
        yield theta
        theta = theta + (step * random.standard_normal(size)).astype(np.float32)


@pytest.mark.parametrize("exact", [0, 5])
@pytest.mark.parametrize("size", SIZES)
def test_members_follow_bit_for_bit(size, exact):
    first, *later = versions(size, 5)
    held = led = split(first, exact)[0]
    for theta in later:
        step = differ(led, theta, exact)
        assert step.difference.nbytes == encoded_bytes("int4", size, exact)
        held, led = follow(held, step.difference, size, exact), step.worker_weights
        assert held == led
        given = decode("bf16", held, size, exact)
        assert given[size - exact :].tobytes() == theta[size - exact :].tobytes(), "buffers are not rounded"
        assert np.abs(given - theta).max() < 0.1 * np.abs(theta - first).max() + 2.0**-8


@pytest.mark.parametrize("exact", [0, 5])
@pytest.mark.parametrize("size", SIZES)
def test_the_error_of_a_float32_base_follows_the_last_step_and_not_the_size_of_the_weights(size, exact):
    first, *later = (theta + np.float32(100) for theta in versions(size, 5))
    is_frozen = np.arange(size) % 3 == 0
    held = encode("fp32", first)
    for theta in later:
        theta[is_frozen] = first[is_frozen]
        gap = np.abs(theta - decode("fp32", held, size)).max()
        step = differ(held, theta, exact)
        held = follow(held, step.difference, size, exact)
        assert held == step.worker_weights
        base = decode("fp32", held, size)
        assert np.abs(base - theta).max() < gap / 13 + 1e-5  # bfloat16 would be off by up to 0.25.
        assert np.array_equal(base[is_frozen], first[is_frozen])
        parts = stored_parts(step.theta, None, exact, halved=True, worker_weights=held)
        assert parts["theta"] == ("fp32", held)
        assert np.array_equal(complete(held, parts["rest"][1], size, exact), step.theta)


@pytest.mark.slow
@pytest.mark.parametrize("compiled_from", [0, kernels.COMPILED_FROM])
def test_zeros_have_the_same_sign_for_workers_as_for_the_synchronizer(compiled_from, monkeypatch):
    """Weights that were stored in float16 are often −0, and the digest tells that from 0."""
    monkeypatch.setattr(kernels, "COMPILED_FROM", compiled_from)
    monkeypatch.setattr(kernels, "_is_loaded", False)
    edges = np.float32([0, 1e-45, 1e-40, 2.0**-126, 6e-8, 1e-4, 1 + 2.0**-8])
    old, theta = (grid.ravel() for grid in np.meshgrid(*[np.concatenate([edges, -edges])] * 2))
    before = split(old)[0]
    step = differ(before, theta)
    assert follow(before, step.difference, theta.size) == step.worker_weights


def test_what_was_rounded_away_follows_later():
    """Θ stands still after one step: differences lead there, as near as bfloat16 gets."""
    first, theta = versions(1000, 2)
    held = split(first)[0]
    away = []
    for _ in range(5):
        held = differ(held, theta).worker_weights
        away.append(np.abs(decode("bf16", held, 1000) - theta).max())
    assert away[0] > 1e-3
    assert away[-1] <= np.abs(theta).max() * 2.0**-8


@pytest.mark.parametrize("spread", [1e-30, 1e-6, 1.0, 1e6])
def test_what_is_stored_is_read_back_and_stored_again_with_the_same_bits(spread):
    """Θ and what members hold may be of any size beside each other."""
    random = np.random.default_rng(3)
    size, exact = 5000, 3
    first = (random.standard_normal(size) * 10.0 ** random.uniform(-8, 2, size)).astype(np.float32)
    theta = first + (spread * random.standard_normal(size)).astype(np.float32)
    step = differ(split(first, exact)[0], theta, exact)
    rest = lack(step.theta, step.worker_weights, exact)
    read = complete(step.worker_weights, rest, size, exact)
    assert read.tobytes() == step.theta.tobytes()
    assert lack(read, step.worker_weights, exact) == rest
    away = np.abs(decode("bf16", step.worker_weights, size, exact) - theta)
    assert (np.abs(step.theta - theta) <= away * 2.0**-8 + np.abs(theta) * 2.0**-23 + 1e-38).all()


def test_any_number_of_threads_gives_the_same_bits():
    first, theta = versions(3 * _blocks.BLOCK * _blocks.TASK + 5, 2)
    before = split(first)[0]
    backwards = differ(before, theta, map_blocks=lambda work, items: [*map(work, [*items][::-1])][::-1])
    plain = differ(before, theta)
    assert [bytes(part) for part in plain] == [bytes(part) for part in backwards]


def test_out_of_range_there_is_no_difference():
    big = np.full(64, 3.3e38, np.float32)
    assert differ(split(-big)[0], big) is None
    assert differ(split(big)[0], big) is not None


def test_another_length_is_refused():
    first, theta = versions(100, 2)
    step = differ(split(first)[0], theta)
    with pytest.raises(UnusablePayload, match="expected"):
        follow(split(first)[0], step.difference[:-1], 100)


def test_members_and_leaders_share_what_is_stored():
    first, theta = versions(100, 2)
    step = differ(split(first)[0], theta)
    parts = stored_parts(step.theta, None, 0, halved=True, worker_weights=step.worker_weights)
    assert {part: (codec, data.nbytes) for part, (codec, data) in parts.items()} == {
        "theta": ("bf16", 200),
        "rest": ("bf16", 200),
    }
