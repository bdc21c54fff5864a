"""The contents of a script's object, which every search through such objects begins with."""

from collections import OrderedDict, deque
from dataclasses import dataclass

import pytest
import torch

from anabranch.frontends.unchanged_loop.structures import tensors_in, with_tensors
from anabranch.workers.common.children import attributes, children


class Slotted:
    __slots__ = ("empty", "filled")


class Lazy(Slotted):
    def __init__(self):
        self.filled = 1
        self.plain = 2

    def __getattr__(self, name):
        raise AssertionError("the script's code has run")


@pytest.mark.parametrize("kind", [list, tuple, deque])
def test_a_sequence_is_listed_from_either_end(kind):
    assert list(children(kind("ab"))) == [(0, "a"), (1, "b")]
    assert list(children(kind("ab"), from_end=True)) == [(-1, "b"), (-2, "a")]


def test_an_object_gives_its_attributes_and_filled_slots_without_running_its_code():
    assert dict(children(Lazy())) == {"plain": 2, "filled": 1}
    assert dict(children(Lazy(), fields=attributes)) == {"plain": 2}
    assert dict(children(3)) == {}


def test_a_reordered_dictionary_and_its_copy_list_their_tensors_alike():
    batch = OrderedDict(first=torch.zeros(1), second=torch.ones(1))
    batch.move_to_end("first")
    assert tensors_in(with_tensors(batch, torch.clone)) == tensors_in(batch) == [1, 0]


def test_the_tensors_of_a_batch_with_slots_are_found_and_replaced():
    @dataclass(slots=True)
    class Batch:
        inputs: torch.Tensor

    batch = Batch(torch.zeros(2))
    assert [id(tensor) for tensor in tensors_in(batch)] == [id(batch.inputs)]
    assert with_tensors(batch, torch.ones_like).inputs.tolist() == [1, 1]
