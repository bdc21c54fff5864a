"""How the host carries out its decisions."""

from dataclasses import fields
from unittest.mock import AsyncMock, Mock

import pytest

from anabranch.host.scheduler import dispatcher
from anabranch.host.scheduler.assignment import Decision
from anabranch.host.scheduler.dispatcher import Dispatcher


@pytest.mark.parametrize(("mergers", "is_refused"), [([], True), (["merger"], False)])
async def test_a_model_that_the_host_cannot_hold_is_refused_before_its_job(monkeypatch, mergers, is_refused):
    monkeypatch.setattr(dispatcher, "available_bytes", lambda: 500_000_000)
    monkeypatch.setattr(Dispatcher, "_admit", AsyncMock(return_value=Mock(verdict="join")))
    host = Dispatcher(**{field.name: Mock() for field in fields(Dispatcher)})
    host.visitors.answer = AsyncMock()
    host.synchronizer.term.core.state.initialized = False
    host.synchronizer.term.global_model.roster.names = mergers
    visitor = Mock()
    visitor.request.outline.parameters = 100_000_000
    await host.carry_out(visitor, Decision("join", 1, belongs="yes"))
    answer = host.visitors.answer.call_args.args[1]
    assert answer.verdict == ("refuse" if is_refused else "join")
    assert not is_refused or "needs over 800 MB of memory" in answer.says
