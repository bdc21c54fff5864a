"""Which files travel to the machines, and which come back."""

from __future__ import annotations

import asyncio
import os

import pytest

from anabranch.errors import UsageError
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.outputs import results
from anabranch.launch.ssh.outputs.arrivals import versions_of
from anabranch.launch.ssh.outputs.delivery import Delivery
from anabranch.launch.ssh.packaging import file_choice, project, returned
from anabranch.launch.ssh.room import Staging
from tests.support.planned_launch import git, write

PRIVATE_KEY = '{"private_key": "-----BEGIN PRIVATE KEY-----\\n' + "A" * 40 + '"}'


def sent(root, *arguments, send=()):
    return set(file_choice.choose(root, ["python", *arguments], send).files)


@pytest.fixture
def root(tmp_path):
    write(tmp_path, "p/train.py", "p/data/a.csv", "p/data/b.csv", "p/lib/keep.log", "p/lib/other.log", "p/lib/x.tmp")
    write(tmp_path, "p/.gitignore", text="data/\n*.log\n.gitignore\n")
    write(tmp_path, "p/lib/.gitignore", text="!keep.log\n*.tmp\n")
    return tmp_path / "p"


USUAL = {"train.py", "lib/keep.log"}


@pytest.mark.parametrize(
    ("arguments", "more"),
    [
        ([], set()),
        (["."], set()),
        (["--report_to", "data", "--log-with=data"], set()),
        (["--data", "data"], {"data/a.csv", "data/b.csv"}),
        (["--data=./data/a.csv"], {"data/a.csv"}),
        (["data.files=[data/b.csv,lib/x.tmp]"], {"data/b.csv", "lib/x.tmp"}),
        (["--prompt", "a" * 5000], set()),
        (["data=public", "+data=x", "~data", "data[0]=x", "--set", "data=public", "--set=a=1,data=2"], set()),
        (["data", "-m", "data", "data=data", "--mode", "data", "--dataset=data", "split=[data,test]"], set()),
        (["lib"], set()),
        (["./data"], {"data/a.csv", "data/b.csv"}),
        (["data=data/"], {"data/a.csv", "data/b.csv"}),
        (["paths.data_dir=data"], {"data/a.csv", "data/b.csv"}),
        (["--resume", "data"], {"data/a.csv", "data/b.csv"}),
        (["--train_dirs", "other", "data"], {"data/a.csv", "data/b.csv"}),
        (["--set", "data.file=data/a.csv"], {"data/a.csv"}),
    ],
)
def test_an_ignored_file_is_sent_only_if_the_command_names_it(root, arguments, more):
    assert sent(root, *arguments) == USUAL | more


def test_a_word_that_is_not_taken_as_a_path_is_named_and_a_file_may_look_like_a_setting(root):
    write(root, "epoch=3.log")
    found = file_choice.choose(root, ["python", "data", "--init", "epoch=3.log"])
    assert (found.named, found.doubtful) == (["epoch=3.log"], ["data"])
    assert "write ./data to send it" in found.summary()[-1]
    assert file_choice.choose(root, ["python", "./lib"]).named == ["lib/.gitignore", "lib/other.log", "lib/x.tmp"]


def test_a_link_does_not_send_more_of_an_ignored_folder_than_the_command_names(root):
    (root / "rows").symlink_to("data")
    assert sent(root, "rows/a.csv") == USUAL | {"rows/a.csv"}


@pytest.mark.parametrize("has_repository", [False, True])
@pytest.mark.parametrize(("encoding", "ending"), [("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\r")])
def test_rules_that_other_systems_have_written_hold(root, encoding, ending, has_repository):
    if has_repository:
        git(root, "init", "--quiet")
    write(root, "größe.csv")
    (root / ".gitignore").write_bytes(ending.join(["größe.csv", "data/", "*.log", ".gitignore"]).encode(encoding))
    assert sent(root) | {"lib/keep.log"} == USUAL


def test_the_rules_of_the_enclosing_repository_hold_unless_they_ignore_the_project(root):
    git(root.parent, "init", "--quiet")
    write(root.parent, ".git/info/exclude", text="keep.log\nnotes.md\n")
    write(root, "notes.md", "patients.csv")
    write(root.parent, ".gitignore", text="/p/patients.csv\n")
    assert sent(root) == USUAL
    write(root.parent, ".gitignore", text="/p/patients.csv\n/p/\n")
    assert sent(root) == USUAL | {"patients.csv"}


@pytest.mark.parametrize(
    "name",
    [
        ".env",
        ".env.local",
        "prod.env",
        "tls/server.pem",
        "id_ed25519",
        ".aws/config",
        "lib/.netrc",
        "runs/a/server-url",
    ],
)
def test_a_key_stays_even_if_the_command_or_a_folder_names_it(root, name):
    write(root, name)
    assert sent(root, name, "lib", send=["."]) & {name} == set()
    [left_out] = file_choice.choose(root, ["python"]).keys
    assert name in sent(root, send=[left_out])


def test_a_key_is_known_by_its_content_too(root):
    write(root, "account.json", "deploy", text=PRIVATE_KEY)
    assert file_choice.choose(root, ["python"]).keys == ["account.json", "deploy"]


def test_environments_and_launches_are_never_sent(root):
    write(root, "env/pyvenv.cfg", "env/bin/python", ".anabranch/1/launch.json", "lib/__pycache__/a.pyc")
    assert sent(root, "env/bin/python", send=["."]) == sent(root, "data/", "lib/", ".gitignore")


def test_data_outside_the_project_must_be_on_the_machines_unless_its_link_is_sent(root):
    write(root.parent, "store/rows.csv")
    (root / "store").symlink_to(store := root.parent / "store")
    (root / "loop").symlink_to(root)
    found = file_choice.choose(root, ["python", "../store", str(root / "train.py"), "/no/such/output"])
    assert (found.required, found.linked) == (["../store"], [str(store)])
    assert found.links == {"store": str(store), "loop": "."}
    assert file_choice.choose(root, ["python", "store/rows.csv"]).required == [str(store)]
    assert sent(root, send=["store", "loop"]) == USUAL | {"store/rows.csv", "loop"}


@pytest.mark.parametrize(("path", "problem"), [("missing", "no such file"), ("..", "far more"), ("~", "far more")])
def test_send_takes_nothing_that_is_missing_or_contains_the_project_or_the_home(root, path, problem):
    with pytest.raises(UsageError, match=problem):
        sent(root, send=[path])


def test_a_home_folder_is_no_project(root, monkeypatch):
    monkeypatch.setenv("HOME", str(root))
    with pytest.raises(UsageError, match="launch from the project's folder"):
        sent(root)


def test_the_snapshot_has_the_code_but_no_large_data(root, tmp_path):
    write(root, "large.bin", text="x" * (project.MAX_COPIED_FILE_BYTES + 1))
    found = file_choice.choose(root, ["python"])
    found.copy_code(root, tmp_path / "snapshot")
    assert found.copied == USUAL
    write(root, "large.bin", "train.py", text="edited")
    assert (tmp_path / "snapshot/train.py").read_text() == "x"


def test_the_variables_that_the_project_reads_are_found(root):
    write(
        root,
        "train.py",
        text="os.environ['LR'], os.getenv(\"SEED\", 1), environ.get('HOME'), environ['UNSET'], 'OTHER'",
    )
    write(root, "run.sh", "c.yaml", text="${EPOCHS:-3} ${oc.env:WIDTH} $CUDA_VISIBLE_DEVICES")
    found = file_choice.choose(root, ["python"])
    found.copied = set(found.files)
    names = ["LR", "SEED", "HOME", "OTHER", "EPOCHS", "WIDTH", "CUDA_VISIBLE_DEVICES"]
    assert set(found.variables_read(root, dict.fromkeys(names, "1"))) == {"LR", "SEED", "EPOCHS", "WIDTH"}


@pytest.mark.parametrize(
    ("environment", "settings"),
    [
        ({"BATCH_SIZE": "4", "OUTPUT_DIR": "b", "DTYPE": "bf16", "TRAIN_FLAGS": "--a", "DB_HOST": "db"}, None),
        ({"RANK": "8", "LANGUAGE": "de", "TEMP": "0.7", "USE_CACHE": "0", "USE_PROXY": "1"}, None),
        ({"RANK": "0", "WORLD_SIZE": "1", "TEMP": "/tmp", "MY_CACHE": "~/c", "CFLAGS": "-O2", "USER": "me"}, set()),
    ],
)
def test_only_a_variable_that_describes_the_machine_is_excused(root, environment, settings):
    write(root, "train.py", text="".join(f"os.getenv('{name}')\n" for name in environment))
    found = file_choice.choose(root, ["python"])
    found.copied = set(found.files)
    assert set(found.variables_read(root, environment)) == (set(environment) if settings is None else settings)


def test_an_absolute_path_into_the_project_names_a_file_to_send(root):
    assert sent(root, f"--data={root}/data/a.csv") == USUAL | {"data/a.csv"}


def test_outputs_outside_the_project_must_be_writable_but_need_not_exist(root):
    (root.parent / "runs").mkdir()
    arguments = ["--output_dir", "../runs", "--to", f"{root.parent}/new/a", "--data", "/no/such/data", "--save=~/x"]
    found = file_choice.choose(root, ["python", *arguments])
    assert (found.required, found.outside_outputs) == ([], ["../runs", "~/x", f"{root.parent}/new/a"])
    write(root.parent, "runs/checkpoint-5/weights")
    assert file_choice.choose(root, ["python", *arguments]).required == ["../runs"], "the script may resume from it"


@pytest.mark.parametrize(
    ("arguments", "send", "placeholders"),
    [
        (["--output_dir", "data"], [], ["data/checkpoint-5/weights", "model.pt"]),
        (["--output_dir", "data", "--resume_from_checkpoint", "data/checkpoint-5"], [], ["model.pt"]),
        (["--output_dir", "data", "--init=model.pt"], ["data"], []),
        (["--data", "data"], [], ["model.pt"]),
    ],
)
def test_large_outputs_get_placeholders_unless_they_are_named_as_inputs(root, arguments, send, placeholders):
    large = "x" * (project.MAX_COPIED_FILE_BYTES + 1)
    write(root, "data/checkpoint-5/weights", "model.pt", "rows.bin", "edited.pt", text=large)
    returned.add(root, ["model.pt", "edited.pt", "train.py"])
    write(root, "edited.pt", text=f"{large}x")
    assert file_choice.choose(root, ["python", *arguments], send).placeholders == placeholders


# --- git --------------------------------------------------------------------------------------------------


@pytest.fixture
def repository(root):
    write(root, ".env", text="the secret")
    git(root, "init", "--quiet", "--initial-branch=trial")
    git(root, "remote", "add", "origin", "https://me:the-token@example.org/a.git")
    git(root, "add", "--force", "train.py", "data/a.csv", ".env")
    git(root, "commit", "--quiet", "--message=first")
    git(root, "tag", "--annotate", "--message=m", "v1")
    git(root, "commit", "--quiet", "--allow-empty", "--message=second")
    return root


def test_tracked_files_are_sent_but_not_tracked_keys(repository):
    found = file_choice.choose(repository, ["python"])
    assert set(found.files) == USUAL | {"data/a.csv"}
    assert ("data/b.csv" in found.ignored, found.keys) == (True, [".env"])


@pytest.mark.parametrize("has_history", [False, True])
def test_a_script_can_read_its_commit_and_gets_history_only_on_request(repository, tmp_path, has_history):
    found = file_choice.choose(repository, ["python"])
    before = found.defining_files()
    found.copy_code(repository, copy := tmp_path / "copy")
    found.add_repository(repository, copy, has_history=has_history)
    assert found.defining_files() == before
    for question in (["rev-parse", "--short", "HEAD"], ["branch", "--show-current"], ["log", "-1", "--format=%s"]):
        assert git(copy, *question) == git(repository, *question)
    assert git(copy, "status", "--short", "--untracked-files=no") == " D .env\n"
    assert git(copy, "remote") == ""
    kinds = git(copy, "cat-file", "--batch-all-objects", "--batch-check=%(objecttype)").split()
    assert ("blob" in kinds) == has_history
    assert git(copy, "describe", "--always").startswith("v1-1-") == has_history


# --- the results ------------------------------------------------------------------------------------------


def test_results_replace_no_changed_file_and_lose_none(root, tmp_path):
    write(root, "sent.txt", "changed.txt", "history.log", "a file", text="before")
    found = file_choice.choose(root, ["python"])
    launch_folder = LaunchFolder(root / ".anabranch/1")
    fetched = launch_folder.path / "fetched"
    began_ns = max(one.lstat().st_ctime_ns for one in root.iterdir()) + 1
    while (root / "new.log").touch() or (root / "new.log").stat().st_ctime_ns < began_ns:
        pass
    write(root, "changed.txt", "new.log", text="the user's")
    write(
        fetched,
        *(names := ["sent.txt", "changed.txt", "history.log", "new.log", "out/model", "a file/x"]),
        text="result",
    )
    (fetched / "away").symlink_to(tmp_path)
    (fetched / "out/last").symlink_to("model")
    write(tmp_path, "private")
    names += ["away", "away/private", "out/last"]
    launch = LaunchContext(launch_folder, LaunchRecord(command=[], began_ns=began_ns), found, None, root)
    offered = versions_of("gpu1", {name: {"size": 6, "mtime_ns": 1, "age_s": 0} for name in names})
    placed = Delivery(launch, offered, Staging(launch_folder, "fetched"))
    asyncio.run(placed.run("final"))
    assert (placed.held_back, placed.links) == (["a file/x", "changed.txt", "new.log"], ["away", "away/private"])
    assert placed.moved == ["history.log", "out/last", "out/model", "sent.txt"]
    assert {(root / name).read_text() for name in placed.moved} == {"result"}
    assert {(root / name).read_text() for name in ("changed.txt", "new.log")} == {"the user's"}
    assert (fetched / "changed.txt").read_text() == "result"
    assert (launch_folder.path / "replaced/history.log").read_text() == "before"
    assert (tmp_path / "private").exists()
    assert not os.path.lexists(root / "away")


@pytest.mark.parametrize(
    "name", ["../x", "/etc/x", "a/../../x", ".git/hooks/pre-commit", ".GIT/config", ".anabranch/salt"]
)
def test_a_machine_cannot_name_a_file_outside_the_project(name):
    assert not results.is_wanted(name)


def test_a_large_ignored_download_stays_on_the_machine_and_no_environment_comes_back(root):
    write(root, ".venv/pyvenv.cfg")
    write(root, ".gitignore", text="data/\nout/\nruns/\nvocabulary/\n")
    large = 20_000_000
    early = {"data/images.bin": large, ".cache/a": large, "tracked/a": large, "vocabulary/a": 5, ".venv/bin/x": 5}
    early |= {"out/tokenizer.json": large, "runs/tokenizer.json": large}
    written = {name: (size, True) for name, size in early.items()} | {"runs/model": (5, False)}
    names, downloads = results.select(written, root, file_choice.choose(root, ["python", "--output_dir=out"]))
    assert downloads == {"data": large, ".cache": large}
    assert names == ["out/tokenizer.json", "runs/model", "runs/tokenizer.json", "tracked/a", "vocabulary/a"]
