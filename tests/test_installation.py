"""The install command and the check for missing packages."""

import json
import subprocess

import pytest

from anabranch import installation
from anabranch.errors import UsageError
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.prerequisites import prepare
from anabranch.queue.client.url import RunUrl
from anabranch.spec import TaskSpec, parse_spec


@pytest.mark.parametrize(
    ("task", "extras"),
    [
        (TaskSpec(name="synthetic"), ""),
        (TaskSpec(), "[worker]"),
        (TaskSpec(options={"data": "a.parquet"}), "[worker,datasets]"),
        (TaskSpec(name="hf", options={"lora": True}), "[worker,hf]"),
    ],
)
def test_the_command_names_the_extras_and_the_source(monkeypatch, task, extras):
    monkeypatch.setattr(installation, "_own_source", lambda: "git+https://host/a@1")
    assert installation.install_command(task) == f"pip install 'anabranch{extras} @ git+https://host/a@1'"
    monkeypatch.setattr(installation, "_own_source", lambda: "")
    assert installation.install_command(task).startswith(f"pip install '.{extras}'  # in a checkout of Anabranch 0.")


@pytest.mark.parametrize(
    ("origin", "source"),
    [
        ({"url": "https://me:secret@host/a", "vcs_info": {"commit_id": "1"}}, "git+https://host/a@1"),
        ({"url": "https://host/a.whl"}, "https://host/a.whl"),
        ({"url": "https://host/a.whl?token=secret"}, ""),
        ({"url": "file:///missing", "dir_info": {}}, ""),
        ({}, ""),
    ],
)
def test_the_source_has_no_credentials_or_local_paths(origin, source):
    assert installation.source_of(json.dumps(origin)) == source


def test_a_checkout_is_named_by_its_pushed_commit(tmp_path):
    def git(words):
        return subprocess.check_output(["git", *words.split()], cwd=tmp_path, text=True).strip()

    git("init -q")
    git("-c user.name=a -c user.email=a@example.org commit --no-gpg-sign --allow-empty -m first")
    git("remote add origin git@host:owner/a.git")
    record = json.dumps({"url": tmp_path.as_uri(), "dir_info": {}})
    assert installation.source_of(record) == ""
    git("update-ref refs/remotes/origin/main HEAD")
    assert installation.source_of(record) == f"git+ssh://git@host/owner/a.git@{git('rev-parse HEAD')}"


def test_all_missing_packages_are_reported_before_any_download(monkeypatch, nobody):
    monkeypatch.setattr(installation, "find_spec", lambda name: name == "torch" or None)
    spec = parse_spec({"task": {"name": "hf", "options": {"chat": True}}})
    with pytest.raises(UsageError, match=r"^transformers, peft, trl, bitsandbytes are not .*,hf\].* bitsandbytes"):
        prepare(RunUrl.parse(nobody), spec, MemberOptions(task_options={"lora": True, "load_in_4bit": True}))
