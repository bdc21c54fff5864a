from contextlib import ExitStack
from functools import partial

import pytest

from tests.frontends.lockstep.fleet import Fleet


@pytest.fixture
def fleet_of(tmp_path, processes):
    """Starts the script alone with the given options, and a host for it."""
    with ExitStack() as stack:
        yield partial(Fleet, tmp_path, stack)
