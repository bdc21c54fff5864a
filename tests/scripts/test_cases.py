"""`scripts/cases.py`, on tiny cases that these tests write."""

import os

import pytest

from scripts import cases


def folder_with(folder, scripts):
    folder.mkdir()
    for name, source in scripts.items():
        (folder / name).write_text(source)
    return folder


def run(folder, *words):
    return cases.main([str(folder), "--logs", str(folder.parent / "logs"), *words])


@pytest.mark.processes
def test_the_wrong_cases_are_listed_with_what_would_be_right(tmp_path, capsys):
    scripts = {
        "support.py": "STATUS = 0",
        "common.sh": "status=3",
        "good.py": "import os, support; assert os.path.isdir('anabranch'); raise SystemExit(support.STATUS)",
        "bad.py": '"""The sum is even.\n\nDetails."""\nprint("on stdout"); raise SystemExit("on stderr")',
        "shell.sh": '#!/bin/bash\n# Right: it ends well.\n. "$(dirname "$0")/common.sh"\nexit $status',
        "unready.sh": "# Right: it has a disk.\nexit 2",
    }
    assert run(folder_with(tmp_path / "some", scripts)) == 1
    said, logs = capsys.readouterr().out, tmp_path / "logs/some"
    assert said.startswith("Not cases, and left out: some/common.sh, some/support.py\n")
    assert said.split("\n\n")[1:] == [
        f"Could not be set up:\n  some/unready.sh: Right: it has a disk.\n    {logs}/unready.sh.log",
        f"Wrong:\n  some/bad.py: The sum is even.\n    {logs}/bad.py.log\n"
        f"  some/shell.sh: Right: it ends well.\n    {logs}/shell.sh.log",
        "1 right, 2 wrong, 0 timed out, 1 could not be set up\n",
    ]
    assert (logs / "bad.py.log").read_text() == "on stdout\non stderr\n"


@pytest.mark.processes
def test_two_cases_run_at_a_time_and_one_that_was_not_set_up_is_no_failure(tmp_path, capsys):
    os.mkfifo(pipe := tmp_path / "pipe")  # Opening it waits for the other end.
    scripts = {"a.sh": f"echo > '{pipe}'", "b.sh": f"read < '{pipe}'", "c.sh": "exit 2"}
    assert run(folder_with(tmp_path / "some", scripts), "--timeout-s", "60") == 0
    assert capsys.readouterr().out.endswith("2 right, 0 wrong, 0 timed out, 1 could not be set up\n")


@pytest.mark.processes
def test_a_case_that_hangs_has_timed_out(tmp_path, capsys):
    assert run(folder_with(tmp_path / "some", {"a.sh": "# It ends.\nexec sleep 600"}), "--timeout-s", "0.1") == 1
    assert "Timed out:\n  some/a.sh: It ends.\n" in capsys.readouterr().out


@pytest.mark.processes
def test_what_a_case_leaves_behind_is_killed_even_if_it_ignores_sigterm(tmp_path, monkeypatch):
    monkeypatch.setattr(cases, "GRACE_S", 0.1)
    os.mkfifo(pipe := tmp_path / "pipe")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        source = f"trap '' TERM; exec 3> '{pipe}'; echo begun >&3; sleep 600 &"
        assert run(folder_with(tmp_path / "some", {"a.sh": source})) == 0
        os.set_blocking(reader.fileno(), True)
        assert reader.read() == b"begun\n"  # The read ends only once no process has the pipe open.


@pytest.mark.parametrize(
    ("scripts", "problem"),
    [(None, "is not a folder"), ({}, "has no cases"), ({"common.py": "# No case: helpers."}, "has no cases")],
)
def test_a_folder_without_cases_is_an_error(tmp_path, capsys, scripts, problem):
    if scripts is not None:
        folder_with(tmp_path / "some", scripts)
    with pytest.raises(SystemExit, match="2"):
        run(tmp_path / "some")
    assert f"{tmp_path / 'some'} {problem}" in capsys.readouterr().err
