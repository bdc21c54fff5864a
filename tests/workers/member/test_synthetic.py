"""Workers without torch: what a run may say of them."""

import numpy as np
import pytest

from anabranch.errors import SpecError
from anabranch.workers.member.synthetic import NumpyStore, SyntheticOptions, decay
from tests.support.harness import make_spec


def test_a_run_says_how_large_its_model_is():
    layout = SyntheticOptions.parse({"tensors": 3, "size": 5}).layout(make_spec("r"))
    assert [(tensor.name, tensor.shape) for tensor in layout.tensors] == [(f"tensor.{n}", (5,)) for n in range(3)]
    assert SyntheticOptions.parse({}) == SyntheticOptions(8, 1024)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sizes": 3}, r"^task\.options\.sizes = 3: unknown key; allowed here: rows, size, tensors$"),
        ({"size": 0}, r"^task\.options\.size = 0: must be a whole number of at least 1$"),
        ({"tensors": 2.0}, r"^task\.options\.tensors = 2\.0: must be a whole number"),
        ({"tensors": True}, r"^task\.options\.tensors = True: must be a whole number"),
    ],
)
def test_what_it_cannot_be_is_named(options, message):
    with pytest.raises(SpecError, match=message):
        SyntheticOptions.parse(options)


def test_a_step_brings_parameters_nearer_to_zero():
    store = NumpyStore(SyntheticOptions(2, 4).layout(make_spec("r")), seed=3)
    before = [theta.copy() for theta in store.theta]
    loss = decay(store, 0)
    for theta, first in zip(store.theta, before, strict=True):
        np.testing.assert_allclose(theta, 0.99 * first, rtol=1e-6)
    assert loss == pytest.approx(np.mean(np.square(store.theta)))
