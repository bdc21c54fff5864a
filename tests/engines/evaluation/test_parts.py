"""A worker gathers the results of all batches, whatever the other workers do."""

import threading
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from anabranch.engines.job_worker.evaluation.parts import EvaluationParts
from anabranch.errors import BlobMissing
from anabranch.identity.disclosure.predictions import Cipher, can_be_sent
from anabranch.identity.disclosure.schema import check_fact
from anabranch.queue.protocol.messages import FACT_LIMIT, pack
from anabranch.workers.sampling.held_out import HeldOut

KEY, BATCHES = "evaluation at 5", 10


class Facts:
    """The first value of a key wins."""

    def __init__(self):
        self.values = {}
        self.attachments = SimpleNamespace(upload=lambda *_: {"id": "gone"}, download=self.download)

    def download(self, _):
        raise BlobMissing("it has expired")

    def known(self, key):
        return self.values.get(key)

    def agree(self, key, value, transient):
        check_fact(key, value)
        assert transient
        assert len(pack(value)) <= FACT_LIMIT
        return self.values.setdefault(key, value)

    propose = agree


def gather(facts, worker, secret="data", result=lambda number: number):
    computed = []

    def evaluate(numbers):
        for number in numbers:
            computed.append(number)
            yield result(number)

    results = EvaluationParts(facts, KEY, Cipher(secret), BATCHES, 4).gather(evaluate, worker, 0.5, 0.01)
    for thread in threading.enumerate():
        if thread.name.startswith("anabranch evaluation"):
            thread.join()
    return results, computed


def test_a_later_worker_gets_all_results_in_order_without_computing_any():
    facts = Facts()
    assert gather(facts, 1) == (list(range(BATCHES)), [5, 6, 7, 8, 9, 0, 1, 2, 3, 4])
    assert gather(facts, 2) == (list(range(BATCHES)), [])


@pytest.mark.parametrize("published", [None, b"damaged" * 9, {"id": "gone"}, 7])
def test_a_part_that_never_comes_or_cannot_be_read_is_computed(published):
    facts = Facts()
    gather(facts, 1)
    facts.values[f"{KEY}, part {Cipher('data').name} 1"] = published
    assert gather(facts, 2) == (list(range(BATCHES)), [2, 3, 4])


def test_a_slow_worker_gives_up_its_part_once_another_has_done_it():
    facts, quick = Facts(), []

    def overtaken(number):
        quick.extend([] if quick else gather(facts, 2)[1])
        return number

    assert gather(facts, 1, result=overtaken) == (list(range(BATCHES)), [5])
    assert quick[-2:] == [5, 6]


def test_a_worker_with_other_weights_or_data_uses_nothing_of_the_others():
    facts = Facts()
    gather(facts, 1)
    assert gather(facts, 2, "other data", lambda number: -number)[0] == [-number for number in range(BATCHES)]


def test_the_run_gets_no_readable_prediction_and_cannot_exchange_parts():
    facts, cipher = Facts(), Cipher("data")
    gather(facts, 1, result=lambda number: "diagnosis")
    data = facts.values[name := f"{KEY}, part {cipher.name} 0"]
    assert cipher.decrypt(name, data) == ["diagnosis"] * 2
    assert Cipher("guessed data").decrypt(name, data) is cipher.decrypt(f"{name[:-1]}1", data) is None


def test_only_tensors_and_plain_values_can_be_sent():
    assert can_be_sent((1, None, {"logits": torch.ones(2, dtype=torch.bfloat16)}, [("name", 0.5)]))
    assert not can_be_sent(SimpleNamespace())
    assert not can_be_sent(lambda: None)


def test_the_key_needs_the_examples_themselves():
    def secret(rows):
        return HeldOut(DataLoader(rows, 8)).secret()

    rows = torch.rand(40, 8)
    assert secret(rows) == secret(rows.clone()) != secret(rows + (torch.arange(40) == 39)[:, None])
    assert secret(torch.zeros(40, dtype=torch.bool)) == "", "a few labels could be guessed"
