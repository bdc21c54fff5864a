"""What a run that begins is defined by, and what has no say in one that exists."""

from __future__ import annotations

import pytest

from anabranch.admin.operate import operator
from anabranch.errors import SpecError
from anabranch.host.run_setup.definition import named, run_in, unless_begun
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord
from anabranch.spec import RunSpec, parse_spec


def test_a_folder_knows_which_run_is_kept_in_it(tmp_path):
    assert run_in(tmp_path) is None
    (tmp_path / "url").write_text("redis://:secret@127.0.0.1:7000/0?run=mine\n")
    assert run_in(tmp_path) == "mine"
    for damage in (b"", b"\xff", b"http://here"):
        (tmp_path / "url").write_bytes(damage)
        assert run_in(tmp_path) is None


def test_a_name_that_has_no_say_is_said(caplog):
    settings = parse_spec({"name": "theirs", "seed": 3})
    assert named(settings, "mine", "as the URL says") == parse_spec({"name": "mine", "seed": 3})
    said = "name = 'theirs' in the settings is ignored: the run is called 'mine', as the URL says"
    assert caplog.messages == [said]
    assert named(settings, "theirs", "as the URL says") == settings
    assert named(parse_spec({}), "mine", "as the URL says").name == "mine"
    assert named(settings, "mine", "").name == "mine", "whoever typed it knows"
    assert caplog.messages == [said]
    with pytest.raises(SpecError, match="name = 'a b'"):
        named(settings, "a b", "")


async def test_variables_define_a_run_that_begins_and_are_named_where_it_exists(
    run_url, run_name, nobody, monkeypatch, caplog
):
    url, settings = RunUrl.parse(run_url), parse_spec({"rounds": {"quorum": 3}})
    assert await unless_begun(url, settings) is None, "whoever leads takes the stored definition, or the defaults"
    monkeypatch.setenv("ANABRANCH_ROUNDS__QUORUM", "3")
    assert await unless_begun(url, settings) is settings
    assert await unless_begun(RunUrl.parse(nobody), settings) is settings, "it is compared once the server is there"
    assert not caplog.messages
    async with operator(url) as redis:
        for stored in (RunRecord(RunSpec(name=run_name), None).pack(), b"damaged"):
            await redis.set(Keys(run_name).spec, stored)
            assert await unless_begun(url, settings) is None
    said = f"ANABRANCH_ROUNDS__QUORUM: ignored, because run {run_name!r} exists and keeps its settings; "
    assert caplog.messages == 2 * [f"{said}change mutable ones with `anabranch set`"]
