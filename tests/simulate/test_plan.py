"""Machines that a file describes: what they are in the simulated day."""

import pytest

from anabranch.errors import SpecError
from anabranch.simulate.plan import Kind, Plan, _machines, play_day, read_plan
from anabranch.spec import RunSpec, parse_spec


def test_a_fragment_takes_as_long_as_its_bytes_on_that_network():
    plan = Plan(
        parameters=8e6,
        step_tokens=1000,
        workers=(Kind(name="home", count=2, tokens_per_s=500.0, upload="16Mbit", download="32Mbit"),),
    )
    spec = parse_spec({"rounds": {"fragments": 8}, "workers": {"codec": "bf16", "broadcast": "bf16"}})
    one, other = _machines(plan, spec, fastest=1000.0, steps=100)  # a step of the fastest takes a second
    assert (one.up_s, one.down_s) == (1.0, 0.5)  # a million parameters, two bytes each
    assert one.step_s == 2.0
    assert one.joins_at < other.joins_at


def plan_of(tmp_path, text):
    (path := tmp_path / "fleet.toml").write_text(text)
    return read_plan(path)


def test_numbers_say_their_unit_as_everywhere(tmp_path):
    plan = plan_of(
        tmp_path,
        'parameters = "125M"\n[[workers]]\nname = "Büro"\ntokens_per_s = "40k"\n'
        'upload = "20 mbit/s"\nhours_per_day = "90 min"\n',
    )
    [kind] = plan.workers
    assert (plan.parameters, kind.tokens_per_s, kind.hours_per_day) == (125e6, 40_000, 1.5)


def test_what_is_wrong_is_named_once_with_its_key(tmp_path):
    with pytest.raises(SpecError) as raised:
        plan_of(tmp_path, 'parameters = 1e6\n[[workers]]\nname = "a"\ntokens_per_s = 5\nupload = "0Mbit"\n')
    said = str(raised.value).partition("fleet.toml: ")[2]
    assert said.startswith("workers.0.upload = '0Mbit': a rate is a number above 0")
    assert ";" not in said


@pytest.mark.slow
def test_two_kinds_may_have_the_same_name(monkeypatch):
    monkeypatch.setattr("anabranch.simulate.plan.STEPS", 200)
    kinds = tuple(Kind(name="gpu", tokens_per_s=speed) for speed in (5000, 1000))
    rows = play_day(Plan(parameters=1e6, workers=kinds), RunSpec())["workers"]
    assert rows[0]["tokens_per_day"] > 3 * rows[1]["tokens_per_day"] > 0
