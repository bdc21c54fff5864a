"""Which of the core's batches a term may leave unstored."""

from dataclasses import replace

import pytest

from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.instructions import Consume, Send, SumGradients
from anabranch.orchestrator.core.port import Decisions
from anabranch.orchestrator.term import only_collects_answers
from anabranch.queue.protocol.messages import Deal, Ready, StepReport

REPORT = Received("a", b"1-0", StepReport(incarnation=1, deal=1), b"")
COLLECTING = Decisions(1, (Consume("", "a", (b"1-0",)), SumGradients("", 1, 0, ())), writes=True)


def test_answers_to_a_deal_need_no_write_of_their_own():
    assert only_collects_answers([REPORT, REPORT], COLLECTING)


def test_any_other_message_may_have_changed_the_stored_state():
    ready = Received("a", b"2-0", Ready(incarnation=1, deal=1, step=0), b"")
    assert not only_collects_answers([REPORT, ready], COLLECTING)


@pytest.mark.parametrize(
    "change",
    [
        {"instructions": (*COLLECTING.instructions, Send("", Deal()))},
        {"everything": True},
        {"changed": frozenset([1])},
        {"removed": frozenset([1])},
        {"outcomes": ((1, 0),)},
    ],
)
def test_a_batch_with_anything_else_is_stored(change):
    assert not only_collects_answers([REPORT], replace(COLLECTING, **change))
