"""The journals of earlier revisions replay by their frozen rules.

`journals_18.tar.xz` was recorded on commit 6927313e. It has a job of each front end, with three workers of which one
had half the speed, and with an evaluation in each of three epochs. The paths of its checkpoints were renamed
afterwards, with the checksums of the eight notes that name them.
"""

import tarfile
import zipfile
from pathlib import Path

import pytest

from anabranch._util.recordings import segments
from anabranch.errors import MalformedMessage, UsageError
from anabranch.orchestrator.core.port import Core
from anabranch.orchestrator.core.state import REVISION
from anabranch.orchestrator.replay import rules
from anabranch.orchestrator.replay.decisions import replay_decisions
from anabranch.orchestrator.replay.journal import FOLDER, Journal
from anabranch.queue.protocol.messages import pack
from anabranch.simulate.what_if import read_recording, what_if
from scripts.freeze_rules import frozen_files
from tests.support.core.bench import Bench, make_spec
from tests.support.releases import extract_release

HERE = Path(__file__).parent


def journals_in(archive, folder):
    with tarfile.open(archive) as stored:
        stored.extractall(folder, [file for file in stored if f"/{FOLDER}/" in file.name], filter="data")
    return sorted(folder.rglob(FOLDER))


@pytest.fixture
def runs(tmp_path):
    journals_in(HERE / "journals_18.tar.xz", tmp_path)
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("archive", sorted(HERE.glob("format_*.tar.xz")), ids=lambda path: path.name)
def test_a_released_journal_replays(archive, tmp_path):
    replays = [replay_decisions(segments(folder)) for folder in journals_in(archive, tmp_path)]
    assert {replay.difference for replay in replays} == {None}
    assert sum(replay.decisions for replay in replays) > 20


@pytest.mark.parametrize("front_end", ["loop", "trainer", "lightning", "share"])
def test_a_job_of_three_workers_replays(runs, front_end):
    training = set()

    def watch(core, what, now):
        training.add(len(core.state.job.batches) if core.state.job else 0)

    assert replay_decisions(segments(runs / front_end / FOLDER), watch=watch).difference is None
    assert 3 in training


def test_each_segment_of_an_upgraded_run_gets_its_own_rules(tmp_path):
    [folder] = journals_in(HERE / "format_1.tar.xz", tmp_path)
    old = replay_decisions(segments(folder))
    journal = Journal(folder.parent)
    journal.begin(Bench(make_spec()).state, "a leader of this release")
    journal.close()
    cores = set()
    both = replay_decisions(segments(folder), watch=lambda core, what, now: cores.add(type(core)))
    assert (both.difference, both.terms) == (None, old.terms + 1)
    assert cores == {rules.rules_of(1).core}
    assert rules.rules_of(1).core is not Core is rules.rules_of(REVISION).core


@pytest.mark.slow
def test_an_old_run_is_played_with_other_settings(tmp_path):
    [folder] = journals_in(HERE / "format_2.tar.xz", tmp_path)
    recording = read_recording(segments(folder))
    assert recording.merges_s
    assert recording.latency_s
    assert all(row["tokens_merged"] for row in what_if(recording, recording.state.spec)["rows"])


def test_every_earlier_revision_is_frozen():
    assert max(rules.frozen_archives()) >= REVISION - 1, "run `python -m scripts.freeze_rules COMMIT`"


@pytest.mark.parametrize("path", rules.frozen_archives().values(), ids=lambda path: path.name)
def test_an_archive_has_the_source_of_its_commit(path, tmp_path):
    with zipfile.ZipFile(path) as archive:
        commit = archive.comment.decode()
        texts = {name: archive.read(name).decode() for name in archive.namelist()}
    extract_release(commit, tmp_path)  # It skips the test in a copy without history.
    assert frozen_files(commit) == (path.stem, texts)


def test_a_later_revision_names_what_to_install():
    with pytest.raises(UsageError, match=f"revision {REVISION + 1} .* install the release that wrote it"):
        rules.rules_of(REVISION + 1)


@pytest.mark.parametrize("image", [[], {}, {"state": 1}, {"state": {"revision": "../x"}}, {"state": {"revision": 0}}])
def test_only_a_number_chooses_the_rules(image):
    with pytest.raises(MalformedMessage, match="the image is damaged"):
        rules.revision_of(pack(image))
