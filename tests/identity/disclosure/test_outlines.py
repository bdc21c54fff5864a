"""A sealed outline can be compared, but it cannot be read or used to test a guess."""

import json
import sys

import pytest

from anabranch.hook.startup.sitecustomize import FilesSeen
from anabranch.identity.comparison import differences
from anabranch.identity.configuration import configuration_of
from anabranch.identity.disclosure import keys
from anabranch.identity.disclosure.outlines import Sealer, sealed
from anabranch.identity.disclosure.schema import OUTLINE, check_fact
from anabranch.queue.protocol.host import Outline, without_aliases
from tests.identity.outlines import changed, kinds, unsealed
from tests.support.canaries import found_in

SITES = keys.Key(b"one machine"), keys.Key(b"another machine")


def holding(value, words="", **more):
    return unsealed(holds={"a callback": lambda: value}, words=words, **more)


def test_every_field_of_an_outline_has_a_declared_form():
    assert sorted(" ".join(OUTLINE.values()).split()) == sorted(Outline.model_fields)


def test_no_private_value_is_sent_as_text_or_as_a_digest_without_a_key():
    canaries = {"word": "hunter", "pin": 4242424242, "name": "jane_doe", "row": 70123.45}
    plain = holding(
        {"jane_doe": "hunter"},
        "--user hunter --code 4242424242 -jane_doe",
        environment={"KEY": "hunter"},
        options=configuration_of({"ward": "hunter"}),
        rows=[(70123.45, n) for n in range(20)],
    )
    assert found_in(plain.model_dump_json().encode(), canaries) == canaries.keys()
    assert not found_in(Sealer(plain).outline.model_dump_json().encode(), canaries)


def test_a_guess_can_be_tested_only_with_the_script_and_the_users_key():
    def digests(code="0", users_key=""):
        plain = changed(holding(1, "--code 4242"), code={"the script": code}, details={"source": code})
        outline = Sealer(plain, users_key).outline
        return {
            *outline.inputs,
            *(one.digest for one in outline.inputs.values()),
            *outline.held,
            *outline.data.values(),
        }

    assert digests() == digests()
    assert digests().isdisjoint(digests(code="1") | digests(users_key="ours"))


def test_a_worker_with_another_key_is_told_so():
    [found] = differences(Sealer(holding(1), "ours").outline, Sealer(holding(1)).outline, "job 1")
    assert (found.kind, found.text) == ("experiment", "the code of the script or ANABRANCH_KEY is not that of job 1")


@pytest.mark.parametrize("option", ["--hub_token", "--db-password", "--run_name", "--tag"])
def test_an_excused_value_is_not_even_sent_under_the_scripts_key(option):
    def on(machine, value):
        return Sealer(changed(holding(value, f"{option} {value}"), ignored=["tag"]), machine=machine).outline

    with_the_script = keys.key_of("0", "")
    plain = holding("hunter", f"{option} hunter")
    guesses = [with_the_script.digest(one.digest) for one in plain.inputs.values()]
    guesses.append(keys.key_of(plain.details.get("source", ""), "").digest(plain.arguments))
    assert not [guess for guess in guesses if guess in on(SITES[0], "hunter").model_dump_json()]
    assert kinds(on(SITES[0], "hunter"), on(SITES[1], "other")) == []


def test_an_excused_value_does_not_hide_an_argument_that_equals_it():
    a, b = (Sealer(holding(word, f"--loss {word} --run_name {word}")).outline for word in ("left", "right"))
    assert kinds(a, b) == ["experiment"]


def test_only_the_worker_learns_which_argument_differs():
    ours, theirs = Sealer(holding(3, "--penalty 3")), Sealer(holding(0, "--penalty 0 --extra 1"))
    texts = [one.text for one in differences(ours.outline, theirs.outline, "job 1")]
    ours.learn(["--extra", "--penalty"])
    assert list(map(ours.revealed, texts)) == [
        "argument --penalty, which is 3 here, differs from that of job 1",
        "argument --extra is not given here, unlike in job 1",
    ]
    assert without_aliases(texts[0]) == "an argument differs from that of job 1"


def site(monkeypatch, machine, rows, weight=0.5, glucose=131.4, **more):
    files = FilesSeen()
    files.read = {"/site/jane.json": json.dumps({"glucose": glucose}).encode()}
    files.read["/site/settings.json"] = json.dumps({"weight": weight}).encode()
    monkeypatch.setattr(sys, "anabranch_files", files, raising=False)
    return Sealer(holding(weight, rows=rows, own_data=True, **more), machine=machine).outline


def test_nothing_of_a_sites_rows_and_records_is_under_a_key_that_others_have(monkeypatch):
    rows = [(float(n), n) for n in range(20)]
    a, b = (site(monkeypatch, machine, rows) for machine in SITES)
    assert (a.sketches, a.values) == ({}, [])
    assert set(a.data.values()).isdisjoint(b.data.values())
    assert len(a.inputs.keys() & b.inputs.keys()) == 1, "the weight, which the training reads"


def test_sites_still_differ_by_their_settings_and_a_site_still_finds_its_job(monkeypatch):
    rows, others = [(float(n), n) for n in range(20)], [(-1.0, n) for n in range(20)]
    first = site(monkeypatch, SITES[0], rows)
    assert kinds(site(monkeypatch, SITES[0], rows), first) == []
    assert kinds(site(monkeypatch, SITES[1], others, glucose=90.0), first) == ["doubt"]
    assert kinds(site(monkeypatch, SITES[1], others, weight=0.7), first)[0] == "experiment"


def test_the_host_seals_an_earlier_releases_outline_as_its_worker_does():
    first = holding(0.5, "--x 1", rows=[(float(n), n) for n in range(20)])
    assert kinds(Sealer(first).outline, sealed(first)) == []
    assert kinds(Sealer(holding(0.6, "--x 2", rows=[(float(n), n) for n in range(20)])).outline, sealed(first))


@pytest.mark.parametrize(
    ("key", "value"), [("anything", 1), ("first step", "text"), ("evaluation at 3", [["result", {"a": ["text"]}]])]
)
def test_a_fact_that_is_not_declared_is_not_sent(key, value):
    with pytest.raises(ValueError, match="not sent"):
        check_fact(key, value)


def test_a_machine_keeps_its_key_and_works_without_a_home(monkeypatch, tmp_path):
    make = keys.machine_key.__wrapped__
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert make() == make()
    assert (tmp_path / "anabranch/machine-key").stat().st_mode & 0o077 == 0
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "anabranch/machine-key"))
    assert make() != make()
