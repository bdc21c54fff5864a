"""Records of which only changes are stored: whoever reads finds what they are now, or what they were as a whole."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from anabranch.queue.protocol.messages import pack, unpack
from anabranch.queue.protocol.record_changes import (
    NEW_PREFIX,
    RecordChanges,
    applied,
    difference,
    latest,
)

LEAVES = st.none() | st.integers(-9, 9) | st.text(max_size=2)
VALUES = st.recursive(
    LEAVES,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("abc") | st.integers(0, 2), inner),
)
LONG = {"now": 0.0, "departed": [{"name": f"w{n}", "applied": 1.0} for n in range(50)], "members": {7: {"steps": 1}}}


class Hash:
    """The fields that a server would hold."""

    def __init__(self) -> None:
        self.fields: dict[bytes, bytes | None] = {}

    def put(self, found: dict[str, bytes]) -> int:
        """Store them; how many bytes that changes."""
        new = {name.encode(): data for name, data in found.items() if self.fields.get(name.encode()) != data}
        self.fields |= new
        return sum(len(data) for data in new.values())

    @property
    def value(self) -> Any:
        data = latest(self.fields, "core")
        return unpack(data) if data is not None else None


@pytest.mark.slow
@given(VALUES, VALUES)
def test_what_changed_and_what_was_give_what_is(old: Any, new: Any) -> None:
    assert applied(unpack(pack(old)), unpack(pack(difference(old, new)))) == new


def test_little_is_stored_while_little_changes() -> None:
    held, records = Hash(), RecordChanges(pack)
    whole = held.put(records.fields("core", LONG, whole=True))
    for second in range(1, 60):
        value = {**LONG, "now": float(second), "members": {7: {"steps": second}}}
        assert held.put(records.fields("core", value, whole=False)) < whole / 10
        assert held.value == value


def test_much_that_is_new_is_stored_as_a_whole() -> None:
    held, records = Hash(), RecordChanges(pack)
    held.put(records.fields("core", LONG, whole=True))
    value = {**LONG, "departed": [{"name": f"x{n}", "applied": 2.0} for n in range(50)]}
    assert records.fields("core", value, whole=False) == {"core": pack(value)}


def test_changes_of_another_whole_are_left_aside() -> None:
    held, records = Hash(), RecordChanges(pack)
    held.put(records.fields("core", LONG, whole=True))
    held.put(records.fields("core", {**LONG, "now": 1.0}, whole=False))
    held.fields[b"core"] = pack({**LONG, "now": 5.0})
    assert held.value["now"] == 5.0
    for damage in (b"", b"\xc1", pack(7), pack([b"", {}]), pack([b"x" * 8, {"now": 3}])):
        held.fields[(NEW_PREFIX + "core").encode()] = damage
        assert held.value["now"] == 5.0
    assert latest({}, "core") is None
