"""A slow upload of version 0 does not hold up the run."""

import pytest

from anabranch.orchestrator.core.instructions import FetchInit
from anabranch.orchestrator.core.members.initial_model import ASK_ANOTHER_S
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol.messages import Init, SendInit
from tests.support.core.bench import Bench, only, told


def waiting():
    bench = Bench(born=False)
    for name in "abc":
        bench.join(name, can_init=True)
    return bench


def asked(bench):
    return [message.incarnation for message in told(SendInit, bench.log)]


def test_one_more_worker_is_asked_after_a_while():
    bench = waiting()
    bench.elapse(ASK_ANOTHER_S - 1)
    assert asked(bench) == [1]
    bench.elapse(3 * ASK_ANOTHER_S)
    assert asked(bench) == [1, 2]


@pytest.mark.parametrize(("name", "accepted"), [("a", True), ("b", True), ("c", False)])
def test_the_first_requested_offer_is_verified(name, accepted):
    bench = waiting()
    bench.elapse(ASK_ANOTHER_S + 1)
    blob = make_claim(name, memoryview(b"x"), "msgpack")
    offer = Init(incarnation=bench.puppets[name].incarnation, layout=blob, fragments=blob)
    assert bool(only(FetchInit, bench.say(name, offer))) is accepted


@pytest.mark.parametrize(("first_is_beside", "expected"), [(False, [1, 3]), (True, [1])])
def test_a_worker_on_the_servers_machine_is_asked_at_once(first_is_beside, expected):
    bench = Bench(born=False)
    for name, beside in zip("abc", (first_is_beside, False, True), strict=True):
        bench.join(name, can_init=True, beside=beside)
    bench.elapse(1)
    assert asked(bench) == expected
