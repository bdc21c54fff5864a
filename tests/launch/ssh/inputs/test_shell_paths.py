"""A file that only a shell looks for travels with the user's approval, or stops the launch."""

import os

import pytest

from anabranch.errors import UsageError
from anabranch.launch.ssh.inputs import proposal
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from tests.support.planned_launch import planned, write

COMMAND = ["bash", "run.sh"]


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path / "home"), "PATH": os.environ["PATH"]})
    write(tmp_path, "p/train.py", "p/base/rows", "p/extra/part/rows", "p/scratch/last.txt", "home/.bashrc")
    write(tmp_path, "p/.gitignore", text="extra/\nscratch/\n")
    write(tmp_path, "p/.env", text="RATE=5\n")
    write(tmp_path, "p/login.env", text="MY_TOKEN=made-up\n")
    return tmp_path / "p"


def launch(root, code, command=COMMAND, *, trusts=False, sent=(), ignored=()):
    write(root, "run.sh", "Makefile", text=f"{code}\npython train.py\n")
    inputs = proposal.propose(ProjectFolders(root), command, ["a"], sent=sent, ignored=ignored)
    if trusts:
        inputs.approve()
    return planned(root, command, sent=sent, inputs=inputs)


@pytest.mark.parametrize(
    "code",
    [
        "for one in extra/*; do echo $one; done",
        "if [ -d extra ]; then MORE=1; fi",
        'MORE=${MORE:-extra}\n[[ -e "$MORE/part" ]] && echo yes',
        'test -d "$(dirname "$0")/extra" || exit 0',
        "ROWS=$(ls extra | wc -l)",
        "while read row; do echo $row; done < extra/part/rows",
        "python count.py extra/*/rows",
        'for name in part other; do [ -d "extra/$name" ] && MORE=1; done',
        "test -f extra/$(hostname -s)/rows && MORE=1",
        'PART=`python choose.py`\n[ -f "extra/$PART/rows" ] && MORE=1',
    ],
)
def test_an_ignored_folder_is_sent_or_named(root, code):
    with pytest.raises(UsageError, match=r"run\.sh looks for extra.*--send extra"):
        launch(root, code)
    assert "extra/part/rows" in launch(root, code, trusts=True).files
    assert "extra/part/rows" not in launch(root, code, ignored=["extra"]).files


@pytest.mark.parametrize(
    ("code", "command"),
    [
        ("if [ -f .env ]; then source .env; fi", COMMAND),
        ("set -a; . ./.env", COMMAND),
        ("export $(cat .env | xargs)", COMMAND),
        ("-include .env", ["make"]),
        ("", ["sh", "-c", "[ -f .env ] && . ./.env; python train.py"]),
    ],
)
def test_settings_among_the_keys_need_the_files_own_name(root, code, command):
    with pytest.raises(UsageError, match=r"--send \.env"):
        launch(root, code, command, trusts=True)
    assert ".env" in launch(root, code, command, sent=[".env"]).files


@pytest.mark.parametrize(
    "code",
    [
        "source login.env; source ~/.bashrc",
        "[ -d scratch ] || mkdir scratch",
        "if [ ! -d scratch ]; then\n  mkdir scratch\nfi",
        "rm -f scratch/*",
        'NAME=$(date +%s)\n[ -f "scratch/$NAME.txt" ] && exit 1',
        '[ -f "$(which python)" ] && [ -f "$1" ] || exit 1',
        "echo started > scratch/last.txt  # [ -d extra ]",
        "for one in base/*; do echo $one; done",
    ],
)
def test_other_paths_stop_nothing(root, code):
    assert launch(root, code).files == {".gitignore", "Makefile", "run.sh", "train.py", "base/rows"}


def test_a_scripts_argument_completes_its_path(root):
    code = 'NAME=$1\n[ -f "scratch/$NAME.txt" ] && RESUME=1'
    assert "scratch/last.txt" not in launch(root, code, [*COMMAND, "next"]).files
    with pytest.raises(UsageError, match=r"looks for scratch/last\.txt"):
        launch(root, code, [*COMMAND, "last"])


@pytest.mark.parametrize(
    ("code", "command"),
    [
        ("""duckdb.sql("SELECT * FROM 'base/*.csv'")""", ["python", "read.py"]),
        ("polars.scan_csv(sys.argv[1])", ["python", "read.py", "--rows=base/**/*.csv"]),
    ],
)
def test_compiled_code_does_not_get_only_some_of_the_files_that_a_wildcard_matches(root, code, command):
    write(root, "base/1.csv", "base/2.csv", "extra/1.csv")
    write(root, ".gitignore", text="extra/\n2.csv\n")
    write(root, "read.py", text=f"{code}\nunused = 'extra/*.csv'")
    with pytest.raises(UsageError, match=r"looks for base/2\.csv, which"):
        launch(root, "", command)
    assert "base/2.csv" in launch(root, "", command, sent=["base"]).files
