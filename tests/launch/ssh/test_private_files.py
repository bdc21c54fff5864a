"""What git ignores stays here, and so does a file with a secret that is not passed on."""

from __future__ import annotations

import gzip
import os
import random
import shutil
import subprocess

import pytest

from anabranch.errors import UsageError
from anabranch.hook.file_layout import DATASETS_FOLDER
from anabranch.launch.ssh.connection.shell import MachineShell
from anabranch.launch.ssh.machines import login
from anabranch.launch.ssh.packaging import file_choice, secret_files
from tests.support.planned_launch import commit, git, planned, write

SECRET = "made-up-0123456789"


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path / "home"), "PATH": os.environ["PATH"]})
    write(tmp_path, "p/train.py", "home/.gitconfig", text="")
    return tmp_path / "p"


def sent(root):
    return set(file_choice.choose(root, ["python"]).files)


def test_git_decides_in_a_linked_worktree(root):
    commit(root)
    git(root, "worktree", "add", "--quiet", "../second")
    git(root, "config", "core.excludesFile", str(root.parent / "mine"))
    write(root.parent, "mine", text="*.csv\n")
    write(root, ".git/info/exclude", text="private/\n\\:(odd)\\[1]*\n")
    write(root.parent / "second", "private/rows", "rows.csv", ":(odd)[1]\nname", "new.py")
    assert sent(root.parent / "second") == {"train.py", "new.py"}
    assert file_choice.is_ignored(root.parent / "second", "new/private", is_folder=True)


@pytest.mark.parametrize("is_within_a_repository", [False, True])
def test_a_nested_repository_has_its_own_rules(root, is_within_a_repository):
    write(root, ".gitignore", text="*.csv\n.gitignore\n")
    if is_within_a_repository:
        commit(root)
    write(root, "lib/data/tracked.py", "lib/patients.csv")
    commit(root / "lib")
    write(root, "lib/.git/info/exclude", text="data/\n")
    write(root, "lib/data/private")
    assert sent(root) == {"train.py", "lib/data/tracked.py"}


def test_a_submodule_has_its_own_rules(root):
    write(root.parent, "lib/table.csv")
    commit(root.parent / "lib")
    commit(root)
    git(root, "-c", "protocol.file.allow=always", "submodule", "add", "--quiet", "../lib")
    write(root, ".git/info/exclude", text="*.csv\n")
    write(root, ".git/modules/lib/info/exclude", text="private\n")
    write(root, "lib/private", "lib/patients.csv")
    assert sent(root) == {"train.py", ".gitmodules", "lib/table.csv"}


@pytest.mark.parametrize(
    ("variables", "remedy"),
    [({"PATH": "/nowhere"}, "Install git"), ({"GIT_TEST_ASSUME_DIFFERENT_OWNER": "1"}, "safe")],
)
def test_nothing_is_sent_without_an_answer_from_git(root, variables, remedy):
    commit(root)
    os.environ.update(variables)
    with pytest.raises(UsageError, match=remedy):
        sent(root)


@pytest.mark.parametrize(
    ("variables", "assigned"),
    [({"HF_HOME": "cache"}, []), ({"HF_TOKEN_PATH": "cache/token"}, []), ({}, ["HF_HOME=cache"]), ({}, [])],
)
def test_the_hubs_tokens_stay_even_in_a_folder_that_is_sent(root, variables, assigned):
    os.environ.update(variables)
    write(root, "cache/token", text="hf_madeupfirst\n")
    write(root, "cache/stored_tokens", text="[a]\nhf_token = hf_madeupfirst\n[b]\nhf_token = hf_madeupsecond\n")
    write(root, "cache/model.json")
    launch = planned(root, [*assigned, "python", "--cache_dir", "./cache"], sent=["cache"])
    assert launch.files == {"train.py", "cache/model.json"}
    assert "cache/stored_tokens (HF_TOKEN), cache/token (HF_TOKEN)" in launch.said
    assert "hf_madeup" not in launch.said


def test_a_login_that_is_passed_on_travels_in_files_too_but_no_other_account_does(root):
    os.environ.update({"HF_HOME": str(root / "cache"), "NETRC": str(root / "logins")})
    write(root, "cache/token", "first.yaml", text="hf_madeupfirst")
    write(root, "cache/stored_tokens", "second.yaml", text="hf_token = hf_madeupsecond\n")
    write(root, "logins", text=f"machine api.wandb.ai login user password {SECRET}\n")
    write(root, "sweep.yaml", text=f"key: {SECRET}")
    assert planned(root).files == {"train.py"}
    assert planned(root, sends_logins=True).files == {"train.py", "cache/token", "first.yaml", "logins", "sweep.yaml"}


@pytest.mark.parametrize(
    ("name", "value", "content"),
    [
        ("OPENAI_API_KEY", SECRET, f"key: {SECRET}".encode()),
        ("OPENAI_API_KEY", SECRET, f"key: {SECRET}".encode("utf-16")),
        ("DATABASE_URL", f"postgres://me:{SECRET}@a/b", f"password: {SECRET}".encode()),
        ("DB_PASSWORD", "postgres", b'export DB_PASSWORD="postgres"'),
        ("GOOGLE_APPLICATION_CREDENTIALS", "settings", b"{}"),
    ],
    ids=["text", "utf-16", "url", "common word", "file"],  # The test's name is in a variable too.
)
def test_a_tracked_file_with_a_withheld_variable_needs_to_be_sent_by_its_name(root, name, value, content):
    write(root, "train.py", text="import postgres, settings")
    (root / "settings").write_bytes(content)
    commit(root)
    os.environ[name] = value
    assert planned(root, ["python", "./settings"], sent=["."]).files == {"train.py"}
    assert "settings" in planned(root, sent=["settings"]).files
    assert "settings" in planned(root, variables={name: None}).files
    assert "settings" in planned(root, machines={"local": "local"}).files


def test_a_list_of_packages_does_not_carry_a_withheld_secret(root):
    os.environ["INDEX_TOKEN"] = SECRET
    write(root, "requirements.txt", text=f"--extra-index-url https://me:{SECRET}@example.org\ntorch")
    with pytest.raises(UsageError, match="--env INDEX_TOKEN"):
        planned(root)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_secret_is_found_anywhere_in_a_large_text(root, encoding):
    os.environ["MY_TOKEN"] = SECRET
    before = "x" * (2 * secret_files.PART_BYTES - len(SECRET) // 2)
    (root / "explore.ipynb").write_text(f"{before}{SECRET}", encoding=encoding)
    write(root, "clean.ipynb", text=before)
    assert planned(root).files == {"train.py", "clean.ipynb"}


@pytest.mark.parametrize("kind", [kind for kind, _ in shutil.get_archive_formats()])
@pytest.mark.parametrize(("member", "text"), [("notes/setup.txt", f"token: {SECRET}"), ("notes/.env", "KEY=other")])
def test_a_backup_with_a_secret_or_a_key_stays_here(root, tmp_path_factory, kind, member, text):
    os.environ["MY_TOKEN"] = SECRET
    packed = tmp_path_factory.mktemp("packed")
    (packed / "a.bin").write_bytes(bytes(2 * secret_files.PART_BYTES))
    clean = shutil.make_archive(str(root / "rows"), kind, packed)
    write(packed, member, text=text)
    shutil.make_archive(str(root / "backup"), kind, packed)
    assert planned(root).files == {"train.py", os.path.basename(clean)}


def test_a_secret_is_found_deep_in_a_database_and_in_an_archive_within_an_archive(root, tmp_path_factory):
    os.environ["MY_TOKEN"] = SECRET
    noise = random.Random(0).randbytes(3 * secret_files.PART_BYTES)
    (root / "runs.db").write_bytes(noise + SECRET.encode() + noise)
    (root / "model.pth.tar").write_bytes(noise + SECRET.encode())
    (root / "clean.db").write_bytes(noise)
    inner, outer = tmp_path_factory.mktemp("inner"), tmp_path_factory.mktemp("outer")
    write(inner, "setup.txt", text=SECRET * 20)
    shutil.make_archive(str(outer / "notes"), "zip", inner)
    shutil.make_archive(str(root / "backup"), "gztar", outer)
    assert planned(root).files == {"train.py", "clean.db"}


def test_a_compressed_file_is_searched_and_a_damaged_one_travels(root):
    os.environ["MY_TOKEN"] = SECRET
    (root / "run.log.gz").write_bytes(gzip.compress(f"{'x' * 1000}{SECRET}".encode()))
    (root / "rows.jsonl.gz").write_bytes(gzip.compress(b"{}" * 1000)[:-10])
    write(root, "model.pth.tar", "other.zip", ".gz")
    assert planned(root).files == {"train.py", "rows.jsonl.gz", "model.pth.tar", "other.zip", ".gz"}


@pytest.mark.processes
@pytest.mark.parametrize(("is_offline", "lent"), [("0", {"owner___set"}), ("1", {"owner___set", "imdb"})])
def test_datasets_gets_a_cache_of_its_own_with_the_machines_public_ones(tmp_path, is_offline, lent):
    write(tmp_path / ".cache/huggingface/datasets", "json/rows", "owner___set/rows", "imdb/rows")
    own = tmp_path / "a launch" / DATASETS_FOLDER
    script = 2 * login.own_datasets_cache(str(own)) + 'printf %s "$HF_DATASETS_CACHE"'
    variables = {"HOME": str(tmp_path), "PATH": os.defpath, "HF_HUB_OFFLINE": is_offline}
    assert subprocess.check_output(["sh", "-c", script], env=variables, text=True) == str(own)
    assert {path.name for path in own.iterdir()} == lent


def test_a_configuration_that_forwards_the_users_keys_is_overruled(tmp_path):
    assert "-oForwardAgent=no" in MachineShell("gpu1", tmp_path / "socket")._session()
