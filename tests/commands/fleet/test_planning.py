"""The arguments of `launch --on`, the packages that it chooses, and its record."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.commands.fleet import packages, planning, survey
from anabranch.commands.fleet.machine import Address
from anabranch.commands.fleet.record import Plan, Record
from anabranch.commands.fleet.screen import Lines
from anabranch.errors import MachineFailed, UsageError


@pytest.fixture
def root(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text("import os; os.environ.get('MY_RATE')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    return tmp_path


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("gpu1", ["gpu1"]),
        ("me@rented:40022", ["-p", "40022", "me@rented"]),
        ("me@lab.org@gateway", ["me@lab.org@gateway"]),
        ("root@[2001:db8::1]:22", ["-p", "22", "root@2001:db8::1"]),
    ],
)
def test_an_address_becomes_the_arguments_of_ssh(text, words):
    assert Address.parse(text).words == words


def test_every_machine_gets_its_own_name():
    names = planning.machines_in(["a.lab.org, me@a.other.org:22", "10.0.0.5,[::1]"])
    assert list(names) == ["a", "a-2", "10.0.0.5", "1"]


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        *(
            (["--on", name], "is not a machine")
            for name in ("-oProxyCommand=x", "a,", "me@-oX", "-l@a", "a b", "a:0", "$(x)")
        ),
        (["--on", "a,a"], "named twice"),
        (["--detach"], "--detach needs --on"),
        (["--on", "a", "--detach"], "choose one with --host-on"),
        (["--on", "a", "--host-on", "b"], "expected one of the machines, a"),
        (["--on", "a", "--host-on", "a", "redis://h/0"], "a run is given too"),
        (["--on", "a,b", "redis://r~guest:p@h/0?run=r"], "admits one worker"),
        (["--on", "a", "--name", "n"], "--name is for a single worker"),
        (["--on", "a", "--job", "2"], "give that run"),
        (["--on", "a", "--python", "p", "--packages", "r"], "only one of them"),
        (["--on", "a", "--env", "HF_TOKEN=hf_secret"], "^--env HF_TOKEN: give only the name"),
        (["--on", "a", "--env", "NOT_SET_HERE"], "not set here"),
    ],
)
def test_bad_arguments_are_refused_before_anything_happens(root, words, problem):
    with pytest.raises(UsageError, match=problem) as raised:
        CliRunner().invoke(app, ["launch", *words, "--", "python", "train.py"], catch_exceptions=False)
    assert "hf_secret" not in str(raised.value)
    assert not (root / ".anabranch").exists()


# --- packages ---------------------------------------------------------------------------------------------


def environment(path=(), **more):
    found = {"torch": ("2.13.0+cpu", {}), "nvidia_cublas": ("1", {}), "Py_YAML": ("6.0", {})} | more
    markers = {"sys_platform": "linux"}
    return packages.Environment(
        python="/e/bin/python", version=(3, 12), prefix="/e", path=path, packages=found, markers=markers
    )


def chosen(root, wanted="", here=None):
    return packages.choose(root, here or environment(), wanted, installs=True)


def test_the_installed_versions_are_the_last_resort(root):
    git = {"url": "https://example.org/a.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}
    (root / "src").mkdir()
    found = chosen(root, here=environment(a=("1", git), mine=("1", {"url": root.as_uri(), "dir_info": {}})))
    assert found.files == {"pins.txt": "a @ git+https://example.org/a.git@abc\npy-yaml==6.0\ntorch==2.13.0\n"}
    assert (found.version, found.paths, found.is_exact) == ("3.12", ["src"], True)
    assert not packages.choose(root, environment(), "", installs=False).is_exact
    assert not [one for one in found.own if one.startswith(("uv>", "pytest", "torch"))]


def test_a_package_from_another_local_folder_is_not_replaced_by_the_published_one(root):
    with pytest.raises(UsageError, match="cannot install trl"):
        chosen(root, here=environment(trl=("1.20", {"url": root.parent.as_uri(), "dir_info": {}})))


def test_a_lock_comes_before_requirements_unless_it_has_a_local_package(root):
    (root / "requirements.txt").write_bytes("torch\r\n-r more.txt\r\n-c limits.txt\r\n".encode("utf-16"))
    for name, text in {"more.txt": "trl\n-r more.txt", "limits.txt": "trl<2", "pyproject.toml": ""}.items():
        (root / name).write_text(text)
    assert chosen(root).files | {"pins.txt": ""} == {
        "requirements.txt": "torch\ntrl\n",
        "limits.txt": "trl<2\n",
        "pins.txt": "",
    }
    (root / "uv.lock").write_text('[[package]]\nsource = { editable = "." }')
    assert [chosen(root, wanted).source for wanted in ("", "more.txt", "installed")] == [
        "uv.lock",
        "more.txt",
        "/e",
    ]
    (root / "uv.lock").write_text('[[package]]\nsource = { directory = "../lib" }')
    assert (chosen(root).source, chosen(root).is_exact) == ("requirements.txt", False)


@pytest.mark.parametrize("line", ["-e .", ".[train]", "./libs/a", "a @ file:///a", "-e libs/a", "-f wheels"])
def test_requirements_with_a_local_path_are_not_cached(root, line):
    (root / "requirements.txt").write_text(f"torch\n{line}\n")
    assert chosen(root).source == "/e"
    with pytest.raises(UsageError, match="local path"):
        chosen(root, "requirements.txt")


def test_an_environment_lacks_what_is_missing_or_too_old():
    lacks = environment().lacks
    assert not lacks(["torch>=2.6", "py-yaml", "missing; sys_platform == 'win32'"])
    assert lacks(["py-yaml>=7"])
    assert lacks(["missing"])


# --- the record -------------------------------------------------------------------------------------------


@pytest.fixture
def begin(root, monkeypatch):
    monkeypatch.setattr(packages, "describe", lambda python: environment())
    monkeypatch.setattr(packages, "pack_anabranch", lambda to: "release")
    records = []

    def begin(*, ends_as="", ignored=(), **more):
        plan = Plan(**{"command": ["python", "train.py"], "machines": {"a": "a"}} | more)
        records.append(record := planning.begin(root, plan, lambda _: None, sent=[], wanted="", ignored=ignored))
        if ends_as:
            plan.state = ends_as
            record.store(plan)
            record.unlock()
        return int(record.path.name), int(plan.place.rpartition("/")[2])

    yield begin
    for record in records:
        record.unlock()


def test_only_the_same_command_and_files_continue_an_interrupted_launch(root, begin):
    assert begin(ends_as="training") == begin(ends_as="training", machines={"b": "b"}) == (1, 1)
    assert begin(ends_as="training", again=True) == (2, 1)
    (root / "train.py").write_text("edited")
    assert begin(ends_as="finished") == (3, 1)
    assert begin(ends_as="training") == (4, 1)
    assert begin(command=["python", "train.py", "--lr=1"]) == (5, 1)


def test_a_launch_takes_no_folder_with_running_workers_or_unfetched_results(begin):
    assert begin() == (1, 1)
    assert begin(ends_as="training", is_detached=True) == (2, 2)
    assert begin(ends_as="collecting") == (3, 3)
    assert begin() == (4, 4)


def test_a_variable_that_the_script_reads_needs_a_decision(root, begin, monkeypatch):
    monkeypatch.setenv("MY_RATE", "0.1")
    with pytest.raises(UsageError, match=r"train\.py reads the variable MY_RATE.*--env MY_RATE"):
        begin()
    assert Record.all_in(root) == []
    assert begin(ignored=["MY_RATE"]) == (1, 1)
    assert begin(variables=planning.variables_for(["MY_RATE"])) == (2, 2)


def test_a_secret_is_not_stored(monkeypatch):
    values = {
        "HF_TOKEN": "a",
        "WANDB_API_KEY": "b",
        "INDEX": "https://me:c@host",
        "MAX_TOKENS": "5",
        "ANABRANCH_KEY": "d",
    }
    for name, value in values.items():
        monkeypatch.setenv(name, value)
    stored = planning.variables_for(list(values)[:-1])
    assert {name: stored[name] for name in values} == dict.fromkeys(values) | {"MAX_TOKENS": "5"}


@pytest.mark.parametrize("text", ["", "[]", '{"command": 1}', json.dumps({"format": 2, "command": ["a"]})])
def test_a_damaged_or_later_record_is_named(root, begin, text):
    begin(ends_as="finished")
    (root / ".anabranch/1/launch.json").write_text(text)
    with pytest.raises(UsageError, match=r"launch\.json cannot be read .* delete \.anabranch/1"):
        begin()


# --- what machines say ------------------------------------------------------------------------------------

SAID = "Welcome!\n@folder /h\n@system Linux x86_64\n@connection \n@addresses \n@free {}\n@visible {}\n{}"
CARDS = "@gpu 0, 580.1\n@gpu 1, 580.1\n@gpu 2, 580.1\n"


@pytest.mark.parametrize(
    ("visible", "cards", "gpus"),
    [("all", CARDS, ["0", "1", "2"]), ("2,GPU-ab-1", CARDS, ["2", "GPU-ab-1"]), ("", CARDS, []), ("-1", CARDS, []),
     ("0", "@gpu NVIDIA-SMI has failed\n", [])],
)  # fmt: skip
def test_only_visible_gpus_count(visible, cards, gpus):
    assert survey.read(SAID.format(10**9, visible, cards)).gpus == gpus


def test_a_full_disk_is_noticed_at_once():
    with pytest.raises(MachineFailed, match=r"no room: /h has 1\.02 kB free"):
        survey.read(SAID.format(1, "all", ""))


def test_the_terminal_gets_a_scripts_lines_without_its_progress_bars():
    bar = "\r 50%|██  | 1/2 [00:01<00:01,  1.00it/s]"
    output = f"größe\r\n{bar}\r    \r{{'loss': 1}}\n{bar}anabranch: joined\n{bar}\n{bar}\x1b[A\n100% done\n".encode()
    lines = Lines()
    assert [line for at in range(len(output)) for line in lines.take(output[at : at + 1])] == [
        "größe", "{'loss': 1}", "anabranch: joined", "100% done",
    ]  # fmt: skip
