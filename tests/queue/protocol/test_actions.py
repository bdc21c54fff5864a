from typing import get_args

from anabranch.queue.protocol.actions import ACTIONS, Action


def test_every_action_is_in_the_table():
    assert tuple(ACTIONS) == get_args(Action)
