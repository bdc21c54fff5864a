"""The move from one job to the next survives an interruption at any point, and loses nothing."""

from contextlib import aclosing

import fsspec
import pytest

from anabranch.checkpoints.lookup import location_of
from anabranch.errors import UsageError
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.scheduler import next_job, records
from anabranch.host.scheduler.records import JobRecord
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord, read_run
from anabranch.spec import AUTO, parse_spec

CHECKPOINT = "00000001-0-abcd"


@pytest.fixture
def keys(run_name):
    return Keys(run_name)


@pytest.fixture
async def redis(run_url):
    async with aclosing(connect(RunUrl.parse(run_url), name="test")) as redis:
        yield redis


def spec_of(keys):
    return parse_spec({"name": keys.run, "rounds": {"quorum": 3}})


async def closed_job(redis, keys, folder):
    """Job 1 as `close` leaves it: still on the server, with its files at the top."""
    (folder / "checkpoints" / CHECKPOINT).mkdir(parents=True)
    (folder / "tape.jsonl").write_text("events")
    records.write(folder, JobRecord(number=1, closed=True, spec=spec_of(keys).model_dump(mode="json")))
    await redis.set(keys.spec, RunRecord(spec_of(keys), None).pack())
    await redis.mset(dict.fromkeys([keys.state, keys.blob("_", "0" * 24, 0), keys.data_manifest], "x"))


@pytest.mark.parametrize("done", ["nothing", "files", "server", "all", "all, but the server forgot"])
async def test_a_restart_completes_the_move(redis, keys, tmp_path, done):
    await closed_job(redis, keys, tmp_path)
    if done == "files":
        records.move_files(tmp_path, 1)
    elif done != "nothing":
        await next_job.advance(redis, keys, tmp_path, records.read_all(tmp_path)[0], JobRecord(number=2))
    if done == "server":
        (tmp_path / "jobs/2/summary.json").unlink()
    elif "forgot" in done:
        await redis.mset({keys.spec: RunRecord(spec_of(keys), None).pack(), keys.state: "x"})
    jobs = await next_job.recover(redis, keys, tmp_path)
    assert [(job.number, job.closed) for job in jobs] == [(1, True), (2, False)]
    record = await read_run(redis, keys)
    assert (record.job, record.spec.rounds.quorum) == (2, 3)
    assert {key.decode() for key in await redis.keys(f"{keys.everywhere}*")} == {keys.spec, keys.data_manifest}
    assert (tmp_path / "jobs/1/checkpoints" / CHECKPOINT).is_dir()
    assert (tmp_path / "jobs/1/tape.jsonl").read_text() == "events"
    assert not (tmp_path / "checkpoints").exists()


@pytest.mark.parametrize("removed", ["1", "2"])
async def test_removing_a_jobs_folder_never_clears_the_current_job(redis, keys, tmp_path, removed):
    await closed_job(redis, keys, tmp_path)
    await next_job.recover(redis, keys, tmp_path)
    await redis.set(keys.state, "job 2")
    (tmp_path / "jobs" / removed).rename(tmp_path / "elsewhere")
    assert (await next_job.recover(redis, keys, tmp_path))[-1].number == 2
    assert await redis.get(keys.state) == b"job 2"


def test_checkpoints_in_an_object_store_stay_there(tmp_path):
    store, where = fsspec.filesystem("memory"), f"memory://{tmp_path.name}"
    store.pipe({f"/{tmp_path.name}/{CHECKPOINT}/{file}": file.encode() for file in ("manifest.json", "theta")})
    Remembered(tmp_path).store("checkpoints", where)
    records.write(tmp_path, JobRecord(number=1, closed=True))
    records.move_files(tmp_path, 1)
    assert location_of(tmp_path / "jobs/1") == f"{where}/jobs/1"
    moved = f"/{tmp_path.name}/jobs/1/{CHECKPOINT}"
    assert store.find(where) == [f"{moved}/manifest.json", f"{moved}/theta"]


def test_a_damaged_summary_is_named(tmp_path):
    records.write(tmp_path, JobRecord(number=1))
    (tmp_path / "jobs/1/summary.json").write_text('{"number": "one"}')
    with pytest.raises(UsageError, match=r"jobs/1/summary.json cannot be read \(number: .*integer.*restore it"):
        records.read_all(tmp_path)


def test_the_next_job_keeps_an_operators_settings_but_not_the_runs_own_choices():
    first = parse_spec({"merge": {"weighting": AUTO}})
    last = first.paced(999).changed("merge.weighting", "dataset").changed("rounds.quorum", 2)
    assert next_job._inherited(last, first).flat() == first.changed("rounds.quorum", 2).flat()
