"""A worker that takes another's place destroys none of the files that have come from that one."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from anabranch.hook import marks, timeline
from anabranch.launch.ssh.outputs.retrieval import Retrieval
from tests.support.saving_workers import Job, SavingWorker

NAMES = ("best.pt", "last.pt", "metrics.csv")
ORIGINALS = dict.fromkeys(NAMES, "original")


@pytest.fixture
def job(tmp_path, monkeypatch):
    return Job(tmp_path, monkeypatch)


@pytest.fixture
def first(job):
    worker = SavingWorker(job, "gpu1")
    worker.save("original", *NAMES)
    return worker


@pytest.fixture
def late(job, first):
    """The first worker's files have arrived, and both its machine and its launcher are gone."""
    job.look(first)
    shutil.rmtree(first.place)
    job.attach()
    return SavingWorker(job, "gpu2")


@pytest.mark.slow
@pytest.mark.parametrize("is_mirrored", [False, True])
@pytest.mark.parametrize("finishes", [False, True])
def test_the_files_from_before_a_gap_are_kept_and_named(job, late, is_mirrored, finishes):
    late.mark(marks.MISSED_PAUSES)
    for text in ("worse", "later"):
        late.save(text, *NAMES)
        if is_mirrored:
            assert job.look(late) == dict.fromkeys(NAMES, text)
    late.exit(0 if finishes else -9)
    job.attach()
    assert job.end(*["gpu2"] * finishes) == dict.fromkeys(NAMES, "later")
    assert job.files("others/gpu1") == ORIGINALS
    assert "others/gpu1, and a best checkpoint there may be better" in job.said
    assert job.retrieval.is_incomplete == finishes, "a launch with a doubtful best.pt is no success"


def test_the_newest_checkpoint_of_a_worker_with_a_gap_is_a_result(job, late):
    late.mark(marks.MISSED_PAUSES)
    late.save("later", "last.pt", "metrics.csv")
    late.exit(0)
    job.attach()
    assert job.end("gpu2") == {"best.pt": "original", "last.pt": "later", "metrics.csv": "later"}
    assert not job.retrieval.is_incomplete


def test_a_worker_that_gets_a_gap_keeps_its_own_true_files_and_sends_no_false_ones(job, first):
    job.look(first)
    first.mark(marks.MISSED_PAUSES)
    timeline.add(first.place, timeline.DOUBTFUL)
    first.save("false", "best.pt", "last.pt", "epoch_1.pt")
    assert job.look(first) == ORIGINALS
    timeline.add(first.place, timeline.WERE_FALSE)
    first.save("new", "last.pt")
    assert job.look(first) == ORIGINALS | {"last.pt": "new"}
    assert job.files("others/gpu1") == {"last.pt": "original"}


def test_an_unfinished_replay_replaces_nothing(job, late):
    late.mark(marks.CATCHING_UP)
    late.save("replayed", *NAMES)
    assert job.look(late) == ORIGINALS
    late.exit(-2)
    assert job.end() == ORIGINALS


def replay(worker):
    worker.mark(marks.CATCHING_UP)
    worker.write("replayed", *NAMES)
    worker.write("further", "last.pt", "metrics.csv")
    worker.mark(marks.CAUGHT_UP)
    return {"best.pt": "original", "last.pt": "further", "metrics.csv": "further"}


def test_a_replay_brings_only_the_saves_whose_originals_have_not_arrived(job, late):
    expected = replay(late)
    assert job.look(late) == expected
    late.exit(0)
    assert job.end("gpu2") == expected
    assert job.files("others/gpu1").keys() == {"last.pt", "metrics.csv"}


def test_an_original_that_a_machine_still_has_is_preferred_too(job, first):
    first.exit(-9)
    late = SavingWorker(job, "gpu2")
    expected = replay(late)
    late.exit(0)
    assert job.end("gpu2") == expected


def test_a_trainers_best_checkpoint_survives_a_successor_that_lacks_it(job, late):
    late.save("next", "at-20/model.bin")
    job.look(late)
    late.exit(0)
    assert job.end("gpu2") == ORIGINALS | {"at-20/model.bin": "next"}


def test_an_ended_worker_gives_all_it_has_and_replaces_nothing_newer(job, first):
    first.exit(75)
    other = SavingWorker(job, "gpu2")
    other.save("newer", "last.pt", "last.pt")
    job.look(other)
    assert asyncio.run(Retrieval(job.launch, job.machines).fetch_ended("gpu1"))
    assert job.files() == ORIGINALS | {"last.pt": "newer"}
    assert job.files("others/gpu1") == {"last.pt": "original"}
    assert [holding.folder for holding in job.launch.record.holdings] == ["gpu2"]
