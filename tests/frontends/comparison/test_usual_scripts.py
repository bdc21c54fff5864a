"""The comparison's quick part: one worker, with the options that most scripts have."""

import pytest

from tests.frontends.comparison import comparing
from tests.frontends.comparison.scripts.options import Options


@pytest.mark.processes
@pytest.mark.parametrize("trainer", ["transformers", "lightning"])
def test_one_worker_does_what_the_script_does_alone(trainer, tmp_path):
    comparing.with_one_worker(Options(trainer, evaluation="epoch", save="epoch"), tmp_path)
