"""The journals of earlier releases can be read, and name the release that verifies them."""

import json
import tarfile
from pathlib import Path

import pytest
from typer.testing import CliRunner

from anabranch._util.recordings import segments
from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.orchestrator.replay.decisions import replay_decisions
from anabranch.orchestrator.replay.journal import FOLDER, Journal
from tests.support.core.bench import Bench, make_spec

HERE = Path(__file__).parent
ADVICE = "install 0.21.4 to replay it"


def journals_in(archive, folder):
    with tarfile.open(archive) as stored:
        stored.extractall(folder, [file for file in stored if f"/{FOLDER}/" in file.name], filter="data")
    return sorted(folder.rglob(FOLDER))


@pytest.mark.slow
@pytest.mark.parametrize("archive", sorted(HERE.glob("format_*.tar.xz")), ids=lambda path: path.name)
def test_the_events_and_decisions_of_a_released_journal_are_listed(archive, tmp_path):
    update, decisions = "contribution", {"Tell call", "Merge"}
    if "lockstep" in archive.name:
        update, decisions = "ready", {"FetchSnapshot", "Commit"}
    for folder in journals_in(archive, tmp_path):
        result = CliRunner().invoke(app, ["replay", "decisions", str(folder.parent), "--list"])
        assert result.exit_code == 0, result.exception
        entries = [json.loads(line) for line in result.stdout.splitlines()]
        assert {"register", "progress", update} <= {entry.get("event") for entry in entries}
        assert decisions <= {entry.get("decision") for entry in entries}


def test_an_old_journal_names_the_release_that_verifies_it(tmp_path):
    for folder in journals_in(HERE / "format_18.tar.xz", tmp_path):
        with pytest.raises(UsageError, match=f"journal was written by anabranch 0.21.4 or earlier, .* {ADVICE}"):
            replay_decisions(segments(folder))


def test_an_upgraded_run_is_verified_from_its_upgrade_on(tmp_path, caplog):
    [folder] = journals_in(HERE / "format_1.tar.xz", tmp_path)
    last_old = segments(folder)[-1]
    journal = Journal(folder.parent)
    journal.begin(Bench(make_spec()).state, "a leader of this release")
    journal.close()
    done = replay_decisions(segments(folder))
    assert (done.difference, done.segments) == (None, 1)
    [warning] = caplog.messages
    assert f"up to {last_old.name}" in warning
    assert ADVICE in warning
