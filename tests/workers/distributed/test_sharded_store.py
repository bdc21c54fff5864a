"""Whose turn it is to give orders to the other ranks of a sharded model (`test_island.py`: whole islands)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from anabranch.workers.distributed.sharded_store import _Turn


def test_who_was_interrupted_while_it_waited_does_not_wait_any_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """Or the session would wait for its turn to be over, and Ctrl-C end nothing."""

    def interrupted(predicate: Callable[[], bool]) -> None:
        raise KeyboardInterrupt

    turn = _Turn()
    with monkeypatch.context() as patched:
        patched.setattr(turn._changed, "wait_for", interrupted)
        with pytest.raises(KeyboardInterrupt), turn:
            pass
    assert turn._waiting == 0
    with turn.listening(), turn:
        pass
