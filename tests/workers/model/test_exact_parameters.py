"""Vectors and small models are never rounded."""

import numpy as np
import pytest
import torch
from torch import nn

from anabranch.errors import MalformedMessage
from anabranch.merge.codecs import decode, encode, scaled
from anabranch.merge.fragments import Layout
from anabranch.merge.packed import PackedUpdate, add_multiple, briefly
from anabranch.spec import parse_spec
from anabranch.workers.model.exact_parameters import choose_exact
from anabranch.workers.model.tensors import buffers_of, layout_of

SPEC = parse_spec({"rounds": {"fragments": 1}})


def test_a_small_model_is_exact_as_a_whole_and_a_large_one_in_its_vectors():
    assert choose_exact(nn.Linear(8, 1)) == {"weight", "bias"}
    assert choose_exact(nn.Sequential(nn.Linear(512, 512), nn.LayerNorm(512))) == {"0.bias", "1.weight", "1.bias"}
    only_vectors = nn.ParameterList(torch.empty(size) for size in (50_000, 1, 50_000))
    assert choose_exact(only_vectors) == {"1", "0"}


def layout_with_all_kinds():
    model = nn.Sequential(nn.Linear(300, 300), nn.BatchNorm1d(300))
    return layout_of(SPEC, model, buffers_of(model, SPEC.merge), choose_exact(model))


def test_a_layout_keeps_its_exact_tensors_on_the_wire_and_an_older_one_keeps_its_hash():
    layout = layout_with_all_kinds()
    [fragment] = layout.fragments
    assert (fragment.rounded, fragment.weights, fragment.exact) == (90_000, 90_900, 900 + 601)
    assert Layout.from_wire(layout.to_wire()) == layout
    assert layout_of(SPEC, nn.Linear(2, 2), {}).to_wire().keys() == {"tensors", "fragments"}


@pytest.mark.parametrize("names", [["1.running_mean"], ["0.weight"], ["none"], [1], "0.bias", None])
def test_a_layout_with_wrong_exact_tensors_is_refused(names):
    with pytest.raises(MalformedMessage):
        Layout.from_wire(layout_with_all_kinds().to_wire() | {"exact": names})


@pytest.mark.parametrize("codec", ["int4", "bf16"])
def test_a_boost_is_taken_out_of_exact_weights_but_not_of_buffers(codec):
    payload = encode(codec, np.full(100, 7.0, np.float32), 5)
    halved = decode(codec, scaled(codec, payload, 100, 5, 0.5, exact_weights=3), 100, 5)
    assert halved == pytest.approx([3.5] * 98 + [7] * 2, rel=0.01)


def test_a_packed_update_can_be_read_across_the_end_of_its_rounded_part():
    payload = encode("int4", np.random.default_rng(0).standard_normal(300, np.float32), 100)
    expected = decode("int4", payload, 300, 100)[150:250]
    update = PackedUpdate(payload, 300, 100)
    total = np.zeros(100, np.float32)
    add_multiple(update, total, 150, np.float32(1))
    for found in (update[150:250], briefly(update, 150, 250), total):
        assert np.array_equal(found, expected)
