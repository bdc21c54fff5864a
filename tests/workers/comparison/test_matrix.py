"""Scripts with drawn options do under `launch` what they do alone."""

import pytest

from tests.workers.comparison import comparing
from tests.workers.comparison.matrix import draw, seeds

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]


class TestTransformers:
    @pytest.mark.parametrize("number", seeds(range(8)))
    def test_one_worker(self, number, tmp_path):
        comparing.with_one_worker(draw("transformers", number), tmp_path)

    @pytest.mark.parametrize("number", seeds([0, 1, 3]))
    def test_fleet(self, number, tmp_path):
        comparing.with_a_fleet(draw("transformers", number), tmp_path)


class TestLightning:
    @pytest.mark.parametrize("number", seeds(range(8)))
    def test_one_worker(self, number, tmp_path):
        comparing.with_one_worker(draw("lightning", number), tmp_path)

    @pytest.mark.parametrize("number", seeds([0, 2, 6]))
    def test_fleet(self, number, tmp_path):
        comparing.with_a_fleet(draw("lightning", number), tmp_path)
