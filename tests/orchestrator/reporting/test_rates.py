"""A rate is steady while long steps end at regular times, and falls when they stop."""

import pytest

from anabranch.orchestrator.reporting.recent import Rates

STEP_S = 20
STEP_TOKENS = 400


def rate_at(rates, now, steps):
    rates.take({"live": 2, "progress": steps / 100}, {"tokens": STEP_TOKENS * steps}, now)
    return rates.per_second("tokens")


def test_the_tokens_per_second_do_not_depend_on_the_moment_within_a_step():
    rates = Rates()
    shown = [rate_at(rates, now, now // STEP_S) for now in range(15 * STEP_S)]
    assert shown[2 * STEP_S :] == pytest.approx([STEP_TOKENS / STEP_S] * 13 * STEP_S)


def test_they_fall_to_zero_in_a_standstill():
    rates = Rates()
    shown = [rate_at(rates, now, min(10, now // STEP_S)) for now in range(18 * STEP_S)]
    assert 0 < shown[13 * STEP_S] < 0.7 * STEP_TOKENS / STEP_S
    assert shown[-1] == 0
