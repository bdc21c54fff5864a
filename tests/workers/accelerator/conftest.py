import gc

import pytest

from tests.support.training.standin import backend


@pytest.fixture
def standin():
    """The simulated accelerator's counters, without the tensors of earlier tests."""
    gc.collect()
    backend.reset()
    yield backend
    backend.reset()
