"""A schedule that waits for skipped steps is no other schedule."""

import pytest

from anabranch.engines.optimizer.rate_checks import LeadRateComparison


class LocalFacts(dict):
    propose = dict.setdefault
    known = dict.get


@pytest.mark.parametrize("skipped", [(3, 0), (0, 3), (0, 0)])
@pytest.mark.parametrize("factor", [1, 2])
def test_only_the_skipped_steps_excuse_another_rate(skipped, factor):
    facts = LocalFacts()
    lead, other = LeadRateComparison(facts), LeadRateComparison(facts)
    differences = []
    for step in range(5, 30):
        for comparison, count, scale in zip((lead, other), skipped, (1, factor), strict=True):
            rates = [scale * (step - count) / 100]
            comparison.note_step(rates, count)
            if step == 20:
                comparison.sample(step, rates, is_lead=comparison is lead)
        differences.append(other.difference())
    assert any(differences) == (factor == 2)
