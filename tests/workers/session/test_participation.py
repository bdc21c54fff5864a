"""The type that `join` returns is exported and documented."""

import inspect

import pytest

import anabranch
from anabranch.workers.distributed.island import Island


@pytest.mark.parametrize("kind", [anabranch.Session, Island])
def test_every_public_member_is_implemented_and_documented(kind: type) -> None:
    assert issubclass(kind, anabranch.Participation)
    assert not inspect.isabstract(kind)
    members = inspect.getmembers(kind, lambda member: inspect.isfunction(member) or isinstance(member, property))
    assert [name for name, member in members if not name.startswith("_") and not inspect.getdoc(member)] == []
