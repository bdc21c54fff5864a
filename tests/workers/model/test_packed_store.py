"""The packed store on the CPU. `tests/workers/accelerator` covers other devices."""

import numpy as np
import pytest
import torch

from anabranch.merge.codecs import encode
from anabranch.merge.kernels import COMPILED_FROM
from anabranch.spec import parse_spec
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.store_choice import store_class
from anabranch.workers.model.tensors import buffers_of, layout_of
from anabranch.workers.model.torch_store import TorchStore
from tests.support.training.twins import VARIANTS, assert_joining_changes_no_bits, assert_same_bits


@pytest.mark.slow
@pytest.mark.parametrize("variant", [*VARIANTS, {"dtype": torch.float64}], ids=str)
def test_it_gives_the_same_bits_as_the_float32_store(monkeypatch, variant):
    assert_same_bits("cpu", monkeypatch, variant)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [PackedStore, TorchStore])
@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_small_tensors_are_joined_without_changing_any_bits(kind, variant):
    assert_joining_changes_no_bits(kind, "cpu", variant)


@pytest.mark.parametrize("make", [lambda: torch.nn.BatchNorm1d(3), lambda: torch.nn.Linear(COMPILED_FROM + 1, 1)])
def test_tiny_fragments_and_those_for_the_compiled_kernels_are_encoded_correctly(make):
    model, spec = make(), parse_spec({"rounds": {"fragments": 4}})
    buffers = buffers_of(model, spec.merge)
    layout = layout_of(spec, model, buffers)
    store = PackedStore(model, layout, buffers)
    for index, fragment in enumerate(layout.fragments):
        version = PackedVersion(encode("bf16", store.initial(index), fragment.exact), b"1")
        store.load_packed(index, version)
        model.weight.data.mul_(1.1)
        update, delta = store.quantize(index), store.delta(index)
        assert update.data() == encode("int4", delta, fragment.exact)
        assert store.rebase_packed(index, version, [update])
        np.testing.assert_allclose(store.delta(index), delta - update.as_sent(), atol=1e-7)


@pytest.mark.parametrize(
    ("size", "dtype", "settings", "chosen"),
    [
        (COMPILED_FROM, torch.float32, {}, PackedStore),
        (100, torch.float32, {}, TorchStore),
        (COMPILED_FROM, torch.float16, {}, TorchStore),
        (COMPILED_FROM, torch.float32, {"codec": "int8"}, TorchStore),
        (COMPILED_FROM, torch.float32, {"broadcast": "fp32"}, TorchStore),
    ],
)
def test_it_is_chosen_for_large_models_with_the_default_codecs(size, dtype, settings, chosen):
    model, spec = torch.nn.ParameterList([torch.empty(size, dtype=dtype)]), parse_spec({"workers": settings})
    assert store_class(model, layout_of(spec, model, {}), spec.workers) is chosen
