"""The owner shares the dataset, and workers download it."""

import asyncio
import random
import zipfile
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from anabranch.admin import dataset_upload
from anabranch.admin.invitations import preparations
from anabranch.errors import BlobCorrupt, BlobMissing, CommandRefused, UsageError
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.prerequisites import prepare
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.shared_data import CHUNK_BYTES, read_manifest
from anabranch.spec import TaskSpec, parse_spec
from anabranch.workers.data import download
from tests.support.network.secured_runs import connected, invited, open_run
from tests.support.wait import wait_until

KEYS = Keys("run")
TASK = {"name": "gpt", "options": {"data": "on-the-host"}}


@pytest.fixture
def text(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "text/sub").mkdir(parents=True)
    (tmp_path / "text/sub/größe.txt").write_bytes(random.Random(0).randbytes(2 * CHUNK_BYTES))
    (tmp_path / "text/a.txt").write_text("text")
    (tmp_path / "text/.env").write_text("PASSWORD=1")
    return tmp_path / "text"


@asynccontextmanager
async def hosted(text):
    async with open_run(text.parent / "run", payloads="", task=TASK) as running:
        async with connected(running.url) as redis:
            await wait_until(lambda: redis.exists(KEYS.spec), "the definition is stored")
        yield running.url, await invited(running.url, "guest")


async def data_of(url, task=TASK, **options):
    prepared = await asyncio.to_thread(prepare, url, parse_spec({"task": task}), MemberOptions(**options))
    return Path(prepared.task_options["data"])


def contents(folder):
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.processes
async def test_only_the_training_files_are_shared_and_only_on_request(text):
    async with hosted(text) as (owner, guest), connected(owner) as redis:
        with pytest.raises(UsageError, match=r"'on-the-host' is not on this machine.*anabranch share"):
            await data_of(guest)
        assert "needs a copy of on-the-host" in (await preparations(owner))[1]
        assert "2 files" in (await dataset_upload.share(owner, text))[0]
        assert len(await preparations(owner)) == 1
        first, second = await asyncio.gather(data_of(guest), data_of(guest))
        assert first == second
        assert contents(first) == {name: data for name, data in contents(text).items() if name != ".env"}
        await dataset_upload.share(owner, text / "a.txt")
        assert (await data_of(guest)).read_text() == "text"
        assert len(await redis.keys(f"{KEYS.shared_data}*")) == 2, "the old chunks are deleted"
        await dataset_upload.stop_sharing(owner)
        assert not await redis.keys(f"{KEYS.shared_data}*")


@pytest.mark.processes
async def test_local_choices_and_a_new_definition_override_the_shared_data(text):
    async with hosted(text) as (owner, guest):
        await dataset_upload.share(owner, text)
        assert await data_of(guest, task_options={"data": str(text)}) == text
        for choice in ({"own_data": True}, {"task": {"options": {"data": "other"}}}):
            with pytest.raises(UsageError, match="is not on this machine"):
                await data_of(guest, **choice)


@pytest.mark.processes
async def test_a_download_is_verified_resumed_and_cached(text):
    async with hosted(text) as (owner, guest), connected(owner) as redis:
        await dataset_upload.share(owner, text)
        first, second, last = map(KEYS.data_chunk, (await read_manifest(redis, KEYS, TASK["options"]))["data"].chunks)
        intact = await redis.getdel(last)
        with pytest.raises(BlobMissing):
            await data_of(guest)
        await redis.set(last, intact[::-1])
        with pytest.raises(BlobCorrupt):
            await data_of(guest)
        [part] = text.parent.glob("cache/**/*.part")
        part.write_bytes(part.read_bytes()[:-9])  # The second chunk is torn.
        await redis.set(last, intact)
        await redis.delete(first)
        place = await data_of(guest)
        await redis.delete(second, last)
        assert await data_of(guest) == place
        assert contents(place / "sub") == contents(text / "sub")


async def test_up_can_share_before_the_definition_is_stored(text, server_factory):
    url = RunUrl.parse(server_factory().url)
    await dataset_upload.share(url, text / "a.txt", TaskSpec(**TASK))
    assert (await data_of(url)).read_text() == "text"


@pytest.mark.processes
async def test_a_worker_cannot_change_the_shared_data(text):
    async with hosted(text) as (_, guest), connected(guest) as redis:
        with pytest.raises(UsageError, match="an invitation cannot"):
            await dataset_upload.share(guest, text)
        with pytest.raises(CommandRefused):
            await redis.set(KEYS.data_manifest, b"{}")


def test_an_archive_stays_inside_its_folder_and_size_limit(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "zip", "w") as archive:
        archive.writestr("../outside", "text")
    download._unpack(tmp_path / "zip", tmp_path / "data")
    assert contents(tmp_path).keys() == {"zip", "data/outside"}
    monkeypatch.setattr(download, "MAX_BYTES", 3)
    with pytest.raises(BlobCorrupt, match="larger than"):
        download._unpack(tmp_path / "zip", tmp_path / "other")


@pytest.mark.parametrize(
    ("task", "name", "words"),
    [
        (TaskSpec(), "missing", "no such file"),
        (TaskSpec(), "sub", "at most .* can be shared"),
        (TaskSpec(name="my:Task"), "sub", "only a single file"),
        (TaskSpec(name="hf", options={"split": "test"}), "sub", "dataset repository"),
    ],
)
def test_data_that_cannot_be_shared_is_refused(text, monkeypatch, task, name, words):
    monkeypatch.setattr(dataset_upload, "MAX_BYTES", 1000)
    with pytest.raises(UsageError, match=words):
        dataset_upload._select(task, "data", text / name)


def test_a_hub_dataset_is_not_uploaded_but_local_evaluation_data_is():
    task = TaskSpec(name="hf", options={"data": "owner/name", "eval_data": "held.jsonl"})
    assert dataset_upload._places(task, None) == {"eval_data": Path("held.jsonl")}
    with pytest.raises(UsageError, match="nothing to share"):
        dataset_upload._places(TaskSpec(), None)
