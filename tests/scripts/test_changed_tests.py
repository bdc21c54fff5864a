"""`make test-changed` selects the tests that concern the changed files."""

import subprocess
from pathlib import Path

import pytest

from scripts import changed_tests

ROOT = Path(__file__).parents[2]
FILES = {
    "anabranch/merge/codecs.py": "",
    "anabranch/merge/kernels/plain.py": "",
    "anabranch/_util/locks.py": "",
    "docs/join.md": "",
    "LICENSE": "",
    "tests/docs/test_docs.py": "",
    "tests/merge/test_codecs.py": "",
    "tests/merge/test_outer.py": "",
    "tests/queue/conftest.py": "",
    "tests/queue/server/test_aof.py": "from tests.support.harness import bench\n",
    "tests/queue/test_keys.py": "",
    "tests/support/harness.py": "from anabranch.merge import (\n    average,\n    codecs,\n)\n",
    "tests/util/test_locks.py": "",
}


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("changed", "tests"),
    [
        ("anabranch/merge/codecs.py", "codecs outer aof"),
        ("anabranch/merge/kernels/plain.py", "codecs outer"),
        ("anabranch/_util/locks.py", "locks"),
        ("tests/support/harness.py", "aof"),
        ("tests/queue/conftest.py", "aof keys"),
        ("tests/merge/test_outer.py", "outer"),
        ("tests/merge/test_deleted.py", ""),
        ("docs/join.md", "docs"),
        ("pyproject.toml", "docs codecs outer aof keys locks"),
        ("LICENSE", ""),
    ],
)
def test_a_file_selects_its_mirror_and_its_importers(checkout, changed, tests):
    assert [path.stem.removeprefix("test_") for path in changed_tests.tests_of([Path(changed)])] == tests.split()


def test_uncommitted_new_and_deleted_files_count_as_changed(checkout):
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
    for words in ("init -q", "add .", "commit -q -m first"):
        subprocess.run([*git, *words.split()], check=True)
    assert changed_tests.changed_files("HEAD") == []
    (checkout / "docs/join.md").write_text("edited")
    (checkout / "docs/new page.md").touch()
    (checkout / "LICENSE").unlink()
    assert sorted(map(str, changed_tests.changed_files("HEAD"))) == ["LICENSE", "docs/join.md", "docs/new page.md"]


def test_an_unknown_commit_is_named(checkout, monkeypatch, capfd):
    monkeypatch.setattr("sys.argv", ["changed_tests", "no-such-commit"])
    with pytest.raises(SystemExit, match="2"):
        changed_tests.main()
    assert "cannot compare the checkout with 'no-such-commit'" in capfd.readouterr().err


def test_the_table_names_only_paths_that_exist():
    named = [name for begins, places in changed_tests.INDIRECT.items() for name in (begins, *places)]
    assert [name for name in named if not (ROOT / name).exists()] == []
