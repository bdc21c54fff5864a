"""Scripts with drawn options do under `launch` what they do alone."""

import pytest

from tests.frontends.comparison import comparing
from tests.frontends.comparison.matrix import draw, seeds
from tests.frontends.comparison.scripts.options import Options

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(600)]


def numbers(in_ci, for_release):
    return seeds([*in_ci, *(pytest.param(number, marks=pytest.mark.release) for number in for_release)])


class TestTransformers:
    @pytest.mark.parametrize("number", numbers(range(4), range(4, 8)))
    def test_one_worker(self, number, tmp_path):
        comparing.with_one_worker(draw("transformers", number), tmp_path)

    @pytest.mark.parametrize("number", numbers([0], [1, 3]))
    def test_fleet(self, number, tmp_path):
        comparing.with_a_fleet(draw("transformers", number), tmp_path)


class TestLightning:
    @pytest.mark.parametrize("number", numbers(range(4), range(4, 8)))
    def test_one_worker(self, number, tmp_path):
        comparing.with_one_worker(draw("lightning", number), tmp_path)

    @pytest.mark.parametrize("number", numbers([0], [2, 6]))
    def test_fleet(self, number, tmp_path):
        comparing.with_a_fleet(draw("lightning", number), tmp_path)

    def test_a_hook_lowers_the_rate_for_the_batches_of_all_workers(self, tmp_path):
        comparing.with_a_fleet(Options("lightning", schedule="decay_after_each_batch"), tmp_path)
