"""Some refusals arrive only as sentences. Those of the releases must stay readable, and today's must equal them."""

from types import SimpleNamespace

import pytest

from anabranch.orchestrator.core import ranges
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.refusals import (
    NO_LOCATION,
    NO_MODEL,
    DataRefusal,
    data_refusal,
    had_nothing_to_write,
    is_run_full,
)

OTHER_DATASET = (
    "the dataset has 1,000 items (fingerprint 000000000000), the run's has 1,200 (5f5f5f5f5f5f): every worker needs "
    "the same copy, or data of its own (--own-data)"
)


def test_a_refusal_of_another_dataset_gives_the_runs_fingerprint():
    refusal = data_refusal(OTHER_DATASET)
    assert refusal.is_other_dataset
    assert refusal.run_fingerprint == "5f5f5f5f5f5f"
    assert refusal.text_without_placeholders.startswith("the dataset has 1,000 items, the run's has 1,200 (5f5f")


def test_any_other_refusal_has_only_its_text():
    reason = "the run already trains a script's job: start a new run (`anabranch up --dir NEW`) for this worker"
    assert data_refusal(reason) == DataRefusal(reason)
    assert not data_refusal(reason).is_other_dataset
    assert data_refusal("") is None


def test_the_core_still_sends_the_sentence_of_the_releases():
    state = SimpleNamespace(job=None)
    data = SimpleNamespace(items=1200, fingerprint="5f" * 16, in_order=False)
    request = SimpleNamespace(items=1000, fingerprint="0" * 32, recipe=None, own_data=False)
    assert ranges._refusal(state, data, request) == OTHER_DATASET


@pytest.mark.parametrize(
    ("reason", "retry", "expected"),
    [
        ("the run is full: limits.max_members = 2", True, True),
        ("the run is full: limits.max_members = 2", False, False),
        ("the name is taken", True, False),
    ],
)
def test_a_full_run_is_told_from_other_refusals(reason, retry, expected):
    assert is_run_full(messages.Refused.model_construct(reason=reason, retry=retry)) is expected


def test_a_checkpoint_without_a_model_or_a_location_is_told_from_a_failed_one():
    assert NO_MODEL == "there is no model yet"
    assert NO_LOCATION == "this synchronizer has no checkpoint location; pass --dir or --checkpoints"
    assert had_nothing_to_write(f"no checkpoint: {NO_MODEL}")
    assert had_nothing_to_write(f"no checkpoint: {NO_LOCATION}")
    assert not had_nothing_to_write("no checkpoint: No space left on device")
