"""A pause compares the weights at the ends of an evaluation and at each save, and not for every batch."""

from types import SimpleNamespace

from anabranch.frontends.unchanged_loop.membership.sync_triggers import EvaluationPass
from anabranch.frontends.unchanged_loop.patches.triggers import SyncTrigger


def skipped_checks(evaluation, source, batches):
    found = []
    for _ in range(batches):
        evaluation.before_batch(source)
        found.append(evaluation.is_continued_by(SyncTrigger.INFERENCE))
    return found


def test_the_weights_are_compared_at_the_first_batch_of_each_pass_and_after_its_last():
    evaluation = EvaluationPass()
    for _ in range(2):
        source = SimpleNamespace(is_exhausted=False)
        assert skipped_checks(evaluation, source, 3) == [False, True, True]
    source.is_exhausted = True
    assert not evaluation.is_continued_by(SyncTrigger.INFERENCE)


def test_they_are_compared_again_when_the_script_loads_or_saves_within_a_pass():
    evaluation = EvaluationPass()
    source = SimpleNamespace(is_exhausted=False)
    for trigger in (SyncTrigger.LOAD_STATE_DICT, SyncTrigger.STATE_DICT, SyncTrigger.SAVE):
        assert skipped_checks(evaluation, source, 2) == [False, True]
        assert not evaluation.is_continued_by(trigger)
        assert not evaluation.is_continued_by(SyncTrigger.INFERENCE)
