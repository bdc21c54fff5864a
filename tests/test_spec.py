"""A run's definition: what is refused and how, who overrides whom, what the hash covers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from anabranch.errors import SpecError
from anabranch.queue.protocol.messages import pack
from anabranch.queue.protocol.records import RunRecord
from anabranch.settings import changed, load_spec, parse_value
from anabranch.spec import MUTABLE, RunSpec, parse_spec, parse_stored


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ({"colour": 1}, r"colour = 1: unknown key; allowed here: checkpoint, data, evaluation, job, leader"),
        ({"rounds": {"quorums": 2}}, r"rounds\.quorums = 2: unknown key; allowed here: .*quorum"),
        ({"rounds": {"inner_steps": "24"}}, r"rounds\.inner_steps = '24': input should be a valid integer"),
        ({"rounds": {"inner_steps": 2.5}}, r"rounds\.inner_steps = 2\.5"),
        ({"rounds": {"inner_steps": True}}, r"rounds\.inner_steps = True"),
        ({"rounds": {"quorum": 0}}, r"rounds\.quorum = 0"),
        ({"rounds": {"quorum": "some"}}, r"rounds\.quorum = 'some'"),
        ({"rounds": 5}, r"rounds = 5"),
        ({"merge": {"outer_momentum": 1.0}}, r"merge\.outer_momentum = 1\.0: input should be less than 1"),
        ({"merge": {"outer_lr": float("nan")}}, r"merge\.outer_lr = nan"),
        (
            {"workers": {"codec": "fp8"}},
            r"workers\.codec = 'fp8': input should be 'fp32', 'bf16', 'fp16', 'int8' or 'int4'",
        ),
        (
            {"workers": {"codec": "int4", "adoption": "overwrite"}},
            'codec = .int4. needs error feedback, .* set adoption to "rebase"',
        ),
        ({"name": "a/b"}, r"name = 'a/b'"),
        ({"name": "a\n"}, r"name = "),
        ({"task": {"name": "a b"}}, r"task\.name = 'a b'"),
    ],
)
def test_what_cannot_be_is_named_with_its_value(data: dict[str, Any], words: str) -> None:
    with pytest.raises(SpecError, match=words):
        parse_spec(data)


STRANGE: dict[str, tuple[str, str]] = {  # what is typed, and what is said of it
    "task.options.x=18446744073709551616": ("task.options.x = 18446744073709551616", "an integer of 64 bits"),
    "limits.tape_length=1" + "0" * 200: ("limits.tape_length = a very large number", "an integer of 64 bits"),
    "task.options.x=inf": ("task.options.x = inf", "a finite number"),
    "task.options.x=[1, {y=nan}]": ("task.options.x[1].y = nan", "a finite number"),
    "task.options.x=caf\udce9": (r"task.options.x = 'caf\udce9'", "text in UTF-8"),
    "task.options.caf\udce9=1": (r"task.options = {'caf\udce9': 1}", "names in UTF-8"),
    'merge.buffers=["\udce9"]': (r"merge.buffers[0] = '\udce9'", "text in UTF-8"),
    f"task.options.x={'[' * 40}{']' * 40}": ("task.options.x[0][0]", "at most 32 levels of nesting"),
}


@pytest.mark.parametrize("item", STRANGE, ids=range(len(STRANGE)))
def test_what_no_message_can_carry_is_named(item: str) -> None:
    with pytest.raises(SpecError) as raised:
        load_spec(overrides=[item], environment={})
    said, allowed = STRANGE[item]
    assert said in str(raised.value)
    assert f"expected {allowed}" in str(raised.value)
    assert len(str(raised.value)) < 250


def test_options_of_any_object_are_refused_and_dates_are_text() -> None:
    with pytest.raises(SpecError, match="expected text, numbers, dates, lists or tables"):
        parse_spec({"task": {"options": {"x": object()}}})
    given = ["task.options.x=2026-01-31", f"task.options.seed={2**64 - 1}"]
    spec = load_spec(overrides=given, environment={})
    assert spec.model_dump(mode="json")["task"]["options"] == {"x": "2026-01-31", "seed": 2**64 - 1}


@pytest.mark.parametrize("text", ["9" * 5000, "[" * 5000 + "]" * 5000], ids=["digits", "brackets"])
def test_more_than_python_reads_is_one_line(tmp_path: Path, text: str) -> None:
    with pytest.raises(SpecError, match=r"seed = .*…: input should be a valid integer"):
        load_spec(overrides=[f"seed={text}"], environment={})
    (tmp_path / "run.toml").write_text(f"seed = {text}")
    with pytest.raises(SpecError, match=r"run\.toml: not valid TOML"):
        load_spec(tmp_path / "run.toml", environment={})


def test_every_mistake_is_named_at_once() -> None:
    with pytest.raises(SpecError, match=r"rounds\.fragments.*; .*rounds\.inner_steps"):
        parse_spec({"rounds": {"fragments": "x", "inner_steps": "y"}})


def test_every_fragment_must_fit_into_its_inner_steps() -> None:
    parse_spec({"rounds": {"fragments": 8, "inner_steps": 4, "in_flight": 2}})
    with pytest.raises(SpecError, match=r"in_flight × inner_steps = 2 × 4 is below fragments = 9"):
        parse_spec({"rounds": {"fragments": 9, "inner_steps": 4, "in_flight": 2}})


def test_argument_over_environment_over_file_over_default(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text("[rounds]\nquorum = 2\ninner_steps = 20\nin_flight = 3\n")
    environment = {"ANABRANCH_ROUNDS__QUORUM": "3", "ANABRANCH_ROUNDS__INNER_STEPS": "30", "OTHER__THING": "9"}
    spec = load_spec(file, overrides=["rounds.quorum = 4"], environment=environment)
    assert spec.rounds.quorum == 4
    assert spec.rounds.inner_steps == 30
    assert spec.rounds.in_flight == 3
    assert spec.rounds.fragments == RunSpec().rounds.fragments


def test_our_other_variables_are_no_settings() -> None:
    others = {"ANABRANCH_URL": "redis://x", "ANABRANCH_FAIL_AT": "after merge:1:kill", "ANABRANCH_SEED": "1"}
    assert load_spec(environment=others) == RunSpec()


def test_a_mistyped_variable_is_no_default() -> None:
    with pytest.raises(SpecError, match=r"rounds\.quorums = 3: unknown key"):
        load_spec(environment={"ANABRANCH_ROUNDS__QUORUMS": "3"})


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("ANABRANCH_ROUNDS_QUORUM", "ANABRANCH_ROUNDS__QUORUM"),
        ("ANABRANCH_ROUND_QUORUM", "ANABRANCH_ROUNDS__QUORUM"),
        ("ANABRANCH_QUORUM", "ANABRANCH_ROUNDS__QUORUM"),
        ("ANABRANCH_TASK_OPTIONS_DATA", "ANABRANCH_TASK__OPTIONS__DATA"),
        ("ANABRANCH_NAME", "ANABRANCH__NAME"),
    ],
)
def test_a_variable_that_is_nearly_a_setting_is_refused(name, meant):
    with pytest.raises(SpecError, match=f"{name}: unknown variable; did you mean {meant}\\?"):
        load_spec(environment={name: "3"})
    load_spec(environment={meant: "3"})


def test_variables_of_others_are_left_alone():
    """Kubernetes sets such for a service of that name."""
    theirs = ["ANABRANCH_SERVICE_HOST", "ANABRANCH_PORT", "ANABRANCH_PORT_6379_TCP_ADDR", "ANABRANCH_WORKERS_PORT"]
    assert load_spec(environment=dict.fromkeys(theirs, "tcp://10.0.0.1")) == RunSpec()


def test_quotes_that_an_env_file_keeps_are_no_part_of_a_value():
    given = {"ANABRANCH_ROUNDS__QUORUM": '"3"', "ANABRANCH_CHECKPOINT__EVERY_S": "'5 min'"}
    spec = load_spec(environment=given)
    assert (spec.rounds.quorum, spec.checkpoint.every_s) == (3, 300.0)


@pytest.mark.parametrize("text", ["2024", "1e3", "true", "2026-01-31", "[a]", "texts"])
def test_text_options_stay_as_they_were_typed(text):
    def options(task):
        return load_spec(overrides=[f"task.options.data={text}", *task], environment={}).task.options

    assert options([]) == options(["task.name=hf"]) == {"data": text}
    assert options(["task.name=a:B"])["data"] == parse_value(text), "only it knows which of its options are text"
    assert load_spec(overrides=["name=2024"], environment={}).name == "2024"


def test_quotes_and_none_still_say_what_they_say():
    given = ['task.options.data="2024"', "task.options.encoding=none"]
    assert load_spec(overrides=given, environment={}).task.options == {"data": "2024", "encoding": None}


def test_a_message_says_who_gave_the_value(tmp_path):
    (file := tmp_path / "run.toml").write_text('seed = 1\n[rounds]\nquorum = 0\ngrace_cap_s = "soon"\n')
    with pytest.raises(SpecError) as raised:
        load_spec(file, environment={"ANABRANCH_DATA__EPOCHS": "0"}, overrides=["leader.lease_s=0"])
    said = str(raised.value)
    assert "run.toml: rounds.quorum = 0: input should be greater than or equal to 1" in said
    assert "run.toml: rounds.grace_cap_s = 'soon': expected a duration: seconds, or a number with" in said
    assert "ANABRANCH_DATA__EPOCHS: data.epochs = 0" in said
    assert "; leader.lease_s = 0" in said


def test_no_message_shows_a_regular_expression():
    with pytest.raises(SpecError, match=r"name = 'a b': expected 1 to 64 of A-Z a-z 0-9 \. _ -$"):
        parse_spec({"name": "a b"})
    with pytest.raises(SpecError, match=r"task\.name = 'a b': expected gpt, hf, synthetic or package\.module:Class$"):
        parse_spec({"task": {"name": "a b"}})


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("2", 2),
        ("0.5", 0.5),
        ("true", True),
        ('"2"', "2"),
        ("all", "all"),
        ("none", None),
        ("None", None),
        ("[1, 2]", [1, 2]),
        ("gpt:Task", "gpt:Task"),
        ("", ""),
    ],
)
def test_values_on_a_command_line(text: str, value: object) -> None:
    assert parse_value(text) == value


@pytest.mark.parametrize("item", ["rounds.quorum", "=", "rounds.quorum.x=1", "=5", "rounds=1"])
def test_an_override_that_makes_no_sense_is_refused(item: str) -> None:
    with pytest.raises(SpecError):
        load_spec(overrides=["rounds.quorum=1", item], environment={})


@pytest.mark.parametrize("content", [b"[rounds\n", b"\xff\xfe", b"a = b"])
def test_what_is_no_toml_is_refused_naming_the_file(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "run.toml"
    file.write_bytes(content)
    with pytest.raises(SpecError, match=r"run\.toml: not valid TOML"):
        load_spec(file, environment={})


def test_a_file_that_says_nothing_is_said_to(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "run.toml"
    file.write_text("# quorum = 3\n")
    assert load_spec(file, environment={}) == RunSpec()
    assert [message.endswith("run.toml is empty: using the default settings") for message in caplog.messages]


def test_a_missing_file_and_a_folder_are_named(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="no such file; write one with"):
        load_spec(tmp_path / "run.toml", environment={})
    with pytest.raises(SpecError, match="cannot be read"):
        load_spec(tmp_path, environment={})


plain = st.characters(codec="utf-8", exclude_categories=["Cs"])
simple = st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False, allow_infinity=False) | st.text(plain)
values = st.recursive(
    simple | st.booleans(), lambda inner: st.lists(inner) | st.dictionaries(st.text(plain), inner), max_leaves=5
)
specs = st.fixed_dictionaries(
    {},
    optional={
        "seed": st.integers(0, 2**31 - 1),
        "rounds": st.fixed_dictionaries(
            {},
            optional={
                "quorum": st.integers(1, 100) | st.just("all"),
                "inner_steps": st.integers(8, 1000),
                "grace_factor": st.floats(0, 1),
                "grace_cap_s": st.none() | st.floats(0, 1e6),
            },
        ),
        "merge": st.fixed_dictionaries(
            {}, optional={"embedding_tensors": st.lists(st.text(plain, max_size=8), max_size=3)}
        ),
        "limits": st.fixed_dictionaries({}, optional={"max_delta_norm": st.none() | st.floats(1e-6, 1e6)}),
        "checkpoint": st.fixed_dictionaries({}, optional={"every_s": st.none() | st.floats(1e-3, 1e6)}),
        "task": st.fixed_dictionaries({"options": st.dictionaries(st.text(plain), values)}),
    },
)


@pytest.mark.slow
@settings(max_examples=60)
@given(specs)
def test_what_is_printed_can_be_read_again(tmp_path_factory: pytest.TempPathFactory, data: dict[str, Any]) -> None:
    spec = parse_spec(data)
    file = tmp_path_factory.getbasetemp() / "printed.toml"
    file.write_text(spec.to_toml(), encoding="utf-8", newline="")
    again = load_spec(file, environment={})
    assert again == spec
    assert again.hash == spec.hash


def test_none_can_be_printed_and_read(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text(parse_spec({"checkpoint": {"every_s": None}}).to_toml())
    assert load_spec(file, environment={}).checkpoint.every_s is None


CHANGES: dict[str, object] = {
    "limits.speed_factor": 4.0,
    "limits.quarantine": "all",
    "merge.weighting": "equal",
    "rounds.quorum": 7,
    "rounds.inner_steps": 99,
    "rounds.adaptive": False,
    "rounds.later_inner_steps": 99,
    "rounds.later_from_tokens": 1000,
    "rounds.grace_factor": 0.1,
    "rounds.grace_cap_s": 3.0,
    "rounds.fragments": 4,
    "rounds.in_flight": 3,
    "rounds.deadline_intervals": 9.0,
    "rounds.deadline_min_s": 1.0,
    "merge.matrix": "average",
    "merge.embedding": "average",
    "merge.outer_lr": 0.1,
    "merge.outer_momentum": 0.1,
    "workers.codec": "fp32",
    "workers.heartbeat_s": 2.0,
    "workers.adoption": "blend",
    "workers.blend_alpha": 0.25,
    "data.range_items": 8,
    "data.epochs": 2,
    "evaluation.by": "evaluators",
    "evaluation.patience": 2,
    "evaluation.prompt": "Why?",
    "job.divide_evaluation": False,
    "job.stop_on_divergence": False,
    "job.exact_epochs": True,
    "job.global_batch": True,
    "job.method": "lockstep",
    "job.micro_batch": "keep",
    "job.scale_clipping": False,
    "job.min_inner_steps": 4,
    "job.spares": False,
    "serving.policy": "random",
    "serving.every_s": 5.0,
    "serving.max_bytes_per_s": 1e6,
    "serving.patience": 1.0,
    "serving.gate": 0.25,
    "serving.smoothing_s": 5.0,
    "serving.min_steps": 2,
    "serving.max_steps": 99,
    "serving.schedule": (1.0, 2.0),
    "serving.schedule_period_s": 60.0,
    "limits.max_members": 3,
    "limits.max_delta_norm": 1.0,
    "leader.lease_s": 1.0,
    "checkpoint.keep": 9,
    "task.name": "synthetic",
    "name": "other",
    "seed": 1,
}


STORED = {
    "rounds": {"fragments": 2, "later_inner_steps": 64},
    "workers": {"codec": "fp32", "broadcast": "fp32"},
    "task": {"name": "hf", "options": {"model": "a", "data": "b"}},
}


@pytest.mark.parametrize(
    ("named", "conflict"),
    [
        ({}, None),
        ({"rounds": {"quorum": 3}, "workers": {"codec": "fp32"}, "task": {"options": {"learning_rate": 0.1}}}, None),
        ({"workers": {"codec": "int4"}}, "workers.codec"),
        ({"rounds": {"fragments": 64, "inner_steps": 64}}, "rounds.fragments"),
        ({"task": {"options": {"data": "b", "column": "text"}}}, "task.options.column"),
    ],
)
def test_only_a_named_immutable_setting_can_conflict_with_a_stored_run(named, conflict):
    assert parse_spec(named).conflict_with(parse_spec(STORED)) == conflict


def test_a_setting_that_is_not_named_keeps_its_stored_value():
    stored = parse_spec(STORED)
    named = {"rounds": {"fragments": 4}, "task": {"options": {"model": "c"}}}
    expected = stored.flat() | {"rounds.fragments": 4, "task.options.model": "c"}
    assert parse_spec(named).applied_to(stored).flat() == expected


def test_another_task_does_not_inherit_the_stored_options():
    task = parse_spec({"task": {"name": "synthetic"}}).applied_to(parse_spec(STORED)).task
    assert (task.name, task.options) == ("synthetic", {})


def test_a_name_in_another_spelling_is_no_other_definition():
    """As macOS writes accented letters, and a shell that completes them."""
    one, other = (parse_spec({"task": {"options": {"data": f"M{u}ller"}}}) for u in ("\xfc", "u\u0308"))
    assert one.hash != other.hash
    assert one.conflict_with(other) is None


def test_what_a_run_that_goes_on_overrules_is_listed():
    stored = parse_spec({"rounds": {"quorum": 2, "inner_steps": 16}})
    assert parse_spec({}).overruled(stored) == []
    assert parse_spec({"rounds": {"quorum": 3}}).overruled(stored) == ["rounds.quorum = 3 (the run has 2)"]


def test_a_coarse_codec_is_the_default_only_where_nothing_is_lost():
    def codec(adoption):
        return parse_spec({"workers": {"adoption": adoption}}).workers.codec

    assert [codec(name) for name in ("rebase", "blend", "overwrite")] == ["int4", "bf16", "bf16"]


@pytest.mark.parametrize("key", CHANGES)
def test_the_hash_covers_all_but_what_may_change(key: str) -> None:
    section, _, field = key.partition(".")
    data = {section: {field: CHANGES[key]}} if field else {section: CHANGES[key]}
    changed = parse_spec(data)
    assert changed != RunSpec()
    assert (changed.hash == RunSpec().hash) == (key in MUTABLE)


def test_what_may_change_is_changed_in_a_copy() -> None:
    spec = RunSpec()
    for key in sorted(MUTABLE):
        changed = spec.changed(key, CHANGES[key])
        section, field = key.split(".")
        assert getattr(getattr(changed, section), field) == CHANGES[key]
        assert changed.hash == spec.hash
    assert spec == RunSpec()


@pytest.mark.parametrize(
    ("changes", "rounds"),
    [
        ([("inner_steps", 99)], (99, False, None)),
        ([("inner_steps", 99), ("inner_steps", "auto")], (99, True, None)),
        ([("later_inner_steps", 99)], (8, False, 99)),
        ([("later_inner_steps", None)], (8, True, None)),
    ],
)
def test_a_number_of_inner_steps_stays_one_until_it_is_to_go_by_itself(changes, rounds):
    spec = RunSpec()
    for field, value in changes:
        spec = spec.changed(f"rounds.{field}", value)
    assert (spec.rounds.inner_steps, spec.rounds.adaptive, spec.rounds.later_inner_steps) == rounds
    assert spec.paced(7) == parse_spec({"rounds": {**spec.rounds.model_dump(), "inner_steps": 7}})


@pytest.mark.parametrize("key", ["rounds.fragments", "merge.outer_lr", "name", "rounds"])
def test_nothing_else_changes(key: str) -> None:
    with pytest.raises(
        SpecError,
        match=r"cannot change at run time; allowed: data\.epochs, evaluation\.by",
    ):
        RunSpec().changed(key, 1)


@pytest.mark.parametrize("key", ["rounds.qorum", "round.quorum", "quorum"])
def test_a_misspelt_key_is_unknown_and_the_near_one_is_named(key: str) -> None:
    with pytest.raises(SpecError, match=rf"{key} = 1: unknown key; did you mean rounds\.quorum\?"):
        RunSpec().changed(key, 1)


@pytest.mark.parametrize("key", ["nonsense", "nonsense.x", "rounds.", "", "rounds.quorum.x.y"])
def test_an_unknown_key_is_said_to_be_so(key: str) -> None:
    with pytest.raises(SpecError, match=r"unknown key; (allowed: data\.epochs|did you mean)"):
        RunSpec().changed(key, 1)


@pytest.mark.parametrize("value", [0, -1, "few", 1.5, None])
def test_a_change_to_nonsense_is_refused(value: object) -> None:
    with pytest.raises(SpecError, match=r"rounds\.quorum"):
        RunSpec().changed("rounds.quorum", value)


@pytest.mark.parametrize(
    ("tensor", "embedding"),
    [("wte", True), ("transformer.wte.weight", True), ("model.embed_tokens.weight", True), ("head.weight", False)],
)
def test_embeddings_are_told_by_their_names(tensor: str, embedding: bool) -> None:
    assert RunSpec().merge.is_embedding(tensor) == embedding


@pytest.mark.parametrize(
    "override",
    [
        "rounds.inner_steps=512",
        "rounds.inner_steps=auto",
        "rounds.later_inner_steps=64",
        "rounds.later_inner_steps=none",
        "workers.adoption=overwrite",
        "workers.adoption=rebase",
    ],
)
def test_a_swept_setting_means_the_same_as_one_given_at_the_start(override: str) -> None:
    assert changed(RunSpec(), [override]).flat() == load_spec(overrides=[override], environment={}).flat()


def test_a_sweep_returns_from_a_fixed_to_an_adaptive_interval() -> None:
    fixed = changed(RunSpec(), ["rounds.inner_steps=512"])
    assert not fixed.rounds.adaptive
    assert changed(fixed, ["rounds.inner_steps=auto"]).rounds.adaptive


@pytest.mark.parametrize(
    ("newer", "weighting"),
    [({}, "tokens"), ({"merge.weighting": "equal"}, "equal"), ({"merge.weighting.auto": True}, "auto")],
)
def test_the_settings_that_an_earlier_record_kept_apart_are_read(newer, weighting):
    newer = newer | {"job.spares": True, "job.rate_boost": True}
    record = {"schema": 2, "release": "0.8.1", "spec": {"seed": 3}, "newer": newer, "layout": None}
    spec = RunRecord.unpack(pack(record)).spec
    assert (spec.seed, spec.merge.weighting, spec.job.spares) == (3, weighting, True)


def test_a_stored_run_keeps_its_behavior_where_a_setting_is_newer():
    stored = parse_stored({"job": {"rate_boost": False, "measured_rates": False}}).flat()
    assert {key: value for key, value in stored.items() if value != RunSpec().flat()[key]} == {
        "merge.weighting": "tokens",
        "job.method": "local",
        "job.scale_clipping": False,
        "job.min_inner_steps": 8,
        "job.spares": False,
    }


@pytest.mark.parametrize("value", ["true", "false"])
def test_a_file_with_the_removed_settings_opens_and_names_those_that_had_an_effect(tmp_path, caplog, value):
    path = tmp_path / "run.toml"
    path.write_text(f"[job]\nmeasured_rates = true\nrate_boost = {value}\nspares = false\n")
    assert load_spec(path, environment={}).explicit() == {"job.spares": False}
    assert ("job.rate_boost = false has no effect" in caplog.text) == (value == "false")
    assert "measured_rates" not in caplog.text


def test_a_printed_definition_does_not_contradict_the_weighting_that_the_run_chose() -> None:
    printed = parse_spec({"merge": {"weighting": "auto"}})
    assert not printed.overruled(RunSpec().changed("merge.weighting", "equal"))
    assert printed.overruled(RunSpec().changed("merge.weighting", "tokens"))
