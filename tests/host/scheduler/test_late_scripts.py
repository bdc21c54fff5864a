"""A script gets its own average of the weights from a finished job, however late it comes."""

from contextlib import ExitStack

import pytest
import redis

from anabranch.queue.client.url import RunUrl
from tests.frontends.comparison.runs import SETTINGS, Stage
from tests.frontends.comparison.scripts.options import Options
from tests.support.up import up
from tests.support.wait import wait_until_sync


@pytest.mark.processes
@pytest.mark.timeout(600)
def test_the_average_outlasts_its_blobs_and_its_job(tmp_path):
    options = Options("lightning", averaging="ema")
    with up(tmp_path / "run", *SETTINGS, "--stay") as run, ExitStack() as stack:
        stage = Stage(options, tmp_path, run.url, "", None, stack)

        def result(name, **changes):
            stage.start(name, changes)
            [record] = stage.records(name)
            assert record.status == 0, record.log
            return record.result["weights"], bool(record.examples)

        average, _ = result("first")
        wait_until_sync(lambda: list(run.directory.glob("jobs/1/averages/*.claims")), "the average is on disk")
        with redis.Redis.from_url(RunUrl.parse(run.url).server) as server:
            assert server.delete(*server.keys("*:blob:first:*")), "they expire after an hour"
        assert result("late") == (average, False)
        assert result("other", rate=0.01)[0] != average
        assert result("later") == (average, False)
