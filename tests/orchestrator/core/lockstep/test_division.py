"""The parts of a deal let its slowest worker finish as early as possible, and its codec follows the link."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.orchestrator.core.lockstep.division import choose_codec, divide, transfer_s

MEGABIT = 125_000


@given(st.integers(1, 7), st.integers(1, 3), st.lists(st.floats(0.01, 100), min_size=1, max_size=3))
def test_no_other_parts_end_sooner(grains, grain, speeds):
    def seconds(parts):
        return max(part / speed for part, speed in zip(parts, speeds, strict=True))

    batch = grains * grain
    parts = list(divide(batch, grain, dict(enumerate(speeds)), {}).values())
    others = [one for one in product(range(0, batch + 1, grain), repeat=len(speeds)) if sum(one) == batch]
    assert tuple(parts) in others
    assert seconds(parts) == pytest.approx(min(map(seconds, others)))


def test_parts_stay_until_others_are_clearly_faster():
    before = {1: 32, 2: 32}
    assert divide(64, 1, {1: 1.0, 2: 0.93}, before) == before
    assert divide(64, 1, {1: 1.0, 2: 0.6}, before) == {1: 40, 2: 24}


@pytest.mark.parametrize(
    ("elements", "megabits", "computation_s", "codec"),
    [
        (5_000_000, 10_000, 0.01, "fp32"),
        (20_000_000, 10_000, 1.5, "fp32"),
        (20_000_000, 10_000, 0.1, "bf16"),
        (100_000_000, 10_000, 0.1, "int4"),
        (20_000_000, 10_000, 0.0, "fp32"),
        (20_000_000, 1000, 0.0, "int4"),
        (20_000_000, 1000, 15.0, "fp32"),
        (20_000_000, 1000, 8.0, "bf16"),
        (20_000_000, 1000, 3.5, "int8"),
        (20_000_000, 1000, 1.3, "int8"),
        (20_000_000, 1000, 1.0, "int4"),
        (500_000, 1000, 0.01, "fp32"),
        (50_000, 1, 0.01, "fp32"),
        (1_000_000, 100, 1.2, "int8"),
        (1_000_000, 100, 1.0, "int4"),  # The upload and the download of a single fragment cannot overlap.
    ],
)
def test_the_codec_has_the_most_bits_that_cost_little(elements, megabits, computation_s, codec):
    assert choose_codec(elements, megabits * MEGABIT, computation_s, ()) == codec


@pytest.mark.parametrize(
    ("leads_s", "seconds"),
    [((), 5), ((1, 2, 3), 2), ((0.5, 1, 1.5), 3.5), ((9, 9), 3), ((9, 9, 9, 9), 1), ((1, 1, 1, 1, 1), 4)],
)
def test_only_the_transfers_after_the_backward_pass_cost_time(leads_s, seconds):
    """Each of four fragments needs a second in each direction."""
    assert transfer_s("fp32", 8_000_000, 8e6, leads_s) == pytest.approx(seconds)


def test_a_backward_pass_that_hides_the_transfers_affords_eight_bits_but_no_floats():
    leads_s = [0.12 * later for later in range(10)]
    assert [choose_codec(20_000_000, 133 * MEGABIT, 3.5, one) for one in ((), leads_s)] == ["int4", "int8"]
    assert choose_codec(20_000_000, 400 * MEGABIT, 3.5, leads_s) == "int8"
