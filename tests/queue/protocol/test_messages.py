"""What travels, and what is refused before it can do harm."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from anabranch.errors import MalformedMessage, MessageError, OversizedMessage, SchemaMismatch
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.messages import ENVELOPE_LIMIT, TYPES, Message, decode, encode
from tests.support.samples import (
    FIELDS,
)

RUN = "run"


def _every_subclass(base: type[Message]) -> set[type[Message]]:
    below = set(base.__subclasses__())
    return below.union(*(_every_subclass(kind) for kind in below))


def test_every_message_can_be_decoded_and_has_a_type_of_its_own() -> None:
    assert set(TYPES.values()) == _every_subclass(Message)
    assert all(TYPES[kind].type == kind for kind in TYPES)


def test_the_round_trip_below_covers_every_field_of_every_message() -> None:
    assert {kind: set(fields) for kind, fields in FIELDS.items()} == {
        kind: set(message.model_fields) for kind, message in TYPES.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(TYPES))
def test_what_is_encoded_is_decoded_again(kind: str) -> None:
    @settings(max_examples=40)
    @given(st.fixed_dictionaries(FIELDS[kind]))
    def round_trip(fields: dict[str, Any]) -> None:
        message = TYPES[kind](**fields)
        data = encode(message, RUN)
        assert decode(data, RUN) == message
        assert len(data) <= ENVELOPE_LIMIT

    round_trip()


@given(st.binary(max_size=400))
def test_no_bytes_do_worse_than_a_message_error(data: bytes) -> None:
    with pytest.raises(MessageError):
        decode(data, RUN)


@given(st.data())
def test_a_damaged_envelope_does_no_worse_than_a_message_error(data: st.DataObject) -> None:
    good = bytearray(encode(messages.Welcome(name="w", nonce=bytes(16), incarnation=3), RUN))
    at = data.draw(st.integers(0, len(good) - 1))
    good[at] = data.draw(st.integers(0, 255))
    with suppress(MessageError):
        assert isinstance(decode(bytes(good), RUN), Message)


def envelope(body: dict[Any, Any] | bytes = b"\x80", **changes: Any) -> bytes:
    packed = body if isinstance(body, bytes) else msgpack.packb(body)
    data: bytes = msgpack.packb({"s": 1, "t": "pause", "r": RUN, "b": packed, "g": b"", **changes})
    return data


def test_the_size_is_checked_before_anything_is_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    def never(*_: object, **__: object) -> None:
        raise AssertionError("decoded")

    monkeypatch.setattr(msgpack, "unpackb", never)
    with pytest.raises(OversizedMessage, match="65537 bytes, the limit is 65536"):
        decode(b"\xc0" * (ENVELOPE_LIMIT + 1), RUN)


def test_too_much_is_not_even_encoded() -> None:
    huge = messages.Closed(incarnations=list(range(70_000)), reason="")
    with pytest.raises(OversizedMessage, match="closed: "):
        encode(huge, RUN)


@pytest.mark.parametrize("depth", [100, 990, 1020, 5000, 60_000])
@pytest.mark.parametrize("where", ["schema", "body"])
def test_deep_nesting_is_a_message_error(depth: int, where: str) -> None:
    """Depths that msgpack reads but Python cannot show are the dangerous ones."""
    nested = b"\x91" * depth + b"\x90"
    if where == "schema":
        data = b"\x85\xa1s" + nested + b"\xa1t\xa5pause\xa1r\xa3run\xa1b\xc4\x01\x80\xa1g\xc4\x00"
    else:
        data = envelope(b"\x81\xa6reason" + nested, t="stop")
    with pytest.raises(MessageError):
        decode(data, RUN)


def test_a_message_of_another_run_is_refused() -> None:
    data = encode(messages.Pause(), "other")
    with pytest.raises(MalformedMessage, match="envelope of run 'other', expected 'run'"):
        decode(data, RUN)


@pytest.mark.parametrize("schema", [0, messages.SCHEMA + 1, 99, "1", True, 1.0, None])
def test_another_schema_names_what_to_install(schema: object) -> None:
    with pytest.raises(SchemaMismatch, match=rf"has schema {messages.SCHEMA}: install the same release everywhere"):
        decode(envelope(s=schema), RUN)


def test_an_unknown_type_is_refused() -> None:
    with pytest.raises(MalformedMessage, match="unknown message type 'gossip'"):
        decode(envelope(t="gossip"), RUN)


@pytest.mark.parametrize("kind", [["pause"], {"a": 1}, b"pause", None, 7])
def test_a_type_that_is_no_word_is_refused(kind: object) -> None:
    with pytest.raises(MalformedMessage, match="unknown message type"):
        decode(envelope(t=kind), RUN)


def test_an_unknown_field_is_refused() -> None:
    with pytest.raises(MalformedMessage, match=r"pause\.extra"):
        decode(envelope({"extra": 1}), RUN)


def test_a_missing_field_is_named() -> None:
    with pytest.raises(MalformedMessage, match=r"stop\.reason .* Field required"):
        decode(envelope({}, t="stop"), RUN)


@pytest.mark.parametrize("keys", [{"x": 1}, {7: 1}])
def test_an_envelope_with_other_keys_is_refused(keys: dict[Any, Any]) -> None:
    good = {"s": 1, "t": "pause", "r": RUN, "b": b"\x80", "g": b""}
    with pytest.raises(MalformedMessage):
        decode(msgpack.packb({**good, **keys}), RUN)


@pytest.mark.parametrize("data", [b"", b"\xc0", b"\x93\x01\x02\x03", b"\x80", b"\x85", b"\xd6\xff\x00\x00\x00\x00"])
def test_what_is_no_map_is_refused(data: bytes) -> None:
    with pytest.raises(MalformedMessage):
        decode(data, RUN)


PROGRESS = {
    "incarnation": 1,
    "steps": 1,
    "step_s": 0.1,
    "loss": 1.0,
    "adopted": [0],
    "held": [1],
    "processed": 1,
    "discarded": [0],
    "pending": [1],
    "read": 1,
}


def test_a_plain_report_is_taken() -> None:
    assert isinstance(decode(envelope(dict(PROGRESS), t="progress"), RUN), messages.Progress)


@pytest.mark.parametrize(
    ("field", "bad"),
    [
        ("loss", math.nan),
        ("loss", math.inf),
        ("step_s", math.nan),
        ("step_s", -1.0),
        ("steps", -1),
        ("steps", 2**60),
        ("steps", 1.5),
        ("steps", "1"),
        ("steps", True),
        ("processed", -5),
        ("incarnation", -1),
        ("processed", 2**48 + 1),
        ("adopted", [-2]),
        ("pending", [-1]),
        ("adopted", 7),
        ("adopted", ["0"]),
        ("adopted", [0] * 1025),
    ],
)
def test_a_value_outside_its_range_is_refused_by_name(field: str, bad: object) -> None:
    with pytest.raises(MalformedMessage, match=rf"progress\.{field}"):
        decode(envelope({**PROGRESS, field: bad}, t="progress"), RUN)


LEASE = dict.fromkeys(("number", "epoch", "range", "first", "start", "stop"), 0)
REGISTER = {"nonce": bytes(16), "name": "a"}


@pytest.mark.parametrize(
    ("kind", "others", "field", "most"),
    [
        ("register", REGISTER, "label", "x" * 200),
        ("stop", {}, "reason", "x" * 1000),
        ("farewell", {"incarnation": 1}, "figures", [{"processed": 0, "discarded": 0, "pending": 0}] * 1024),
        ("farewell", {"incarnation": 1}, "leases", [{"number": 0, "delivered": 0, "settled": 0}] * 256),
        ("leases", {"incarnation": 1, "timeline": ""}, "leases", [LEASE] * 64),
        ("state_request", {"incarnation": 1}, "not_from", [0] * 16),
        *(("progress", PROGRESS, name, [0] * 1024) for name in ("adopted", "held", "discarded", "pending")),
        *(("register", REGISTER, name, "x" * 200) for name in ("device", "release", "task")),
    ],
)
def test_nobody_says_more_than_others_can_show(kind: str, others: dict[str, Any], field: str, most: Any) -> None:
    schema = messages.SCHEMA
    assert decode(envelope({**others, field: most}, t=kind, s=schema), RUN)
    with pytest.raises(MalformedMessage, match=rf"{kind}\.{field}"):
        decode(envelope({**others, field: most + most[:1]}, t=kind, s=schema), RUN)


@pytest.mark.parametrize("tokens", [0, -1, 2**40 + 1])
def test_a_contribution_has_at_least_one_token_and_no_absurd_number(tokens: int) -> None:
    claim = messages.Claim(
        owner="w", id="a", bytes=0, chunk_bytes=1, codec="fp32", hashes=[bytes(32)], digest=bytes(32)
    )
    figures = messages.Figures(processed=0, discarded=0, pending=0)
    with pytest.raises(ValidationError, match="tokens"):
        messages.Contribution(
            incarnation=1,
            fragment=0,
            timeline="",
            base=0,
            base_digest=bytes(32),
            round=1,
            tokens=tokens,
            steps=1,
            figures=figures,
            claim=claim,
        )


def test_a_role_that_there_is_not_is_refused() -> None:
    with pytest.raises(MalformedMessage, match=r"register\.role"):
        decode(envelope({"nonce": bytes(16), "name": "a", "role": "leader"}, t="register"), RUN)


@pytest.mark.parametrize("bad", ["", "a b", "a/b", "a:b", "ä", "a" * 65, "a\n", "../x", "{a}"])
def test_a_name_that_could_leave_its_key_is_refused(bad: str) -> None:
    with pytest.raises(MalformedMessage, match=r"register\.name"):
        decode(envelope({"nonce": bytes(16), "name": bad}, t="register"), RUN)


@pytest.mark.parametrize("blob_id", ["", "AB", "g", "a:0", "a" * 65])
def test_a_blobs_id_is_lower_case_hex(blob_id: str) -> None:
    with pytest.raises(ValidationError):
        messages.Claim(owner="w", id=blob_id, bytes=0, chunk_bytes=1, codec="fp32", hashes=[], digest=bytes(32))


@pytest.mark.parametrize(
    ("text", "read"),
    [
        ("line\nbreak", "line�break"),
        ("\x1b[31mred", "�[31mred"),
        ("bell\a", "bell�"),
        ("right\u202eleft", "right�left"),
    ],
)
def test_free_text_cannot_steer_a_terminal_and_stays_readable(text: str, read: str) -> None:
    heard = decode(envelope({"reason": text}, t="stop"), RUN)
    assert isinstance(heard, messages.Stop)
    assert heard.reason == read


def test_a_damaged_record_is_a_message_error() -> None:
    for data in (b"", b"\xc1", b"\x91" * 5000, b"\x01\x02"):
        with pytest.raises(MalformedMessage, match="not msgpack"):
            messages.unpack(data)


@pytest.mark.parametrize("said", [7, [7], [{"owner": "w"}]])
def test_what_a_member_sent_as_claims_may_be_anything(said: Any) -> None:
    with pytest.raises(MalformedMessage, match="the list of fragments has invalid blob references: "):
        messages.read_claims(messages.pack(said), "fragments")


def test_a_contribution_is_known_by_its_push_or_by_its_base() -> None:
    """As verdicts have it, and as outcomes are remembered."""
    for push, key, number in ((0, (3, 7, 0), 7), (5, (3, 0, 5), 5)):
        said = messages.Contribution.model_construct(fragment=3, base=7, parcel=push)
        assert (said.key, said.number) == (key, number)


def test_messages_do_not_change() -> None:
    message = messages.Stop(reason="done")
    with pytest.raises(ValidationError, match="frozen"):
        message.reason = "other"
