"""Private values are planted everywhere around a script. Only those that the manual lists reach the host."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.canaries import found_below, found_in
from tests.support.network.relay import Relay
from tests.support.up import up

pytestmark = [pytest.mark.usefixtures("warm"), pytest.mark.timeout(400)]

CANARIES = {
    "argument": "summer2026",
    "number as argument": 7310042913,
    "short argument": 61.8034,
    "option": "-Xq7dash",
    "assignment": "Yq7base",
    "hub token": "hf_Zq7hub",
    "ignored": "Wq7ignored",
    "ward": "WardSeven",
    "door": 4815162342,
    "token": "hf_Vq7MadeUp",
    "patient": "jane_doe",
    "key": "Uq7diagnosis",
    "glucose": 131.4159,
    "salary": 70123.45,
    "id": 9021047113,
    "note": "Tq7 has a fever",
    "metric": 0.918273,
    "variable": 27.18281,
    "rate": 0.0123456,
}
WORDS = "--name {argument} --count {number as argument} --level {short argument} --db {option} {assignment}="
WORDS += " --hub_token {hub token} --tag {ignored}"


class Recorder(Relay):
    def __init__(self):
        self.streams = []

    def connect(self):
        self.streams += [bytearray(), bytearray()]
        return self.streams[-2:]

    async def carry(self, data, connection, *, request):
        connection[request].extend(data)
        return data


def launch(folder, front_end, *options):
    (folder / "records").mkdir(parents=True)
    record = {"glucose": CANARIES["glucose"], CANARIES["key"]: True}
    (folder / "records" / f"{CANARIES['patient']}.json").write_text(json.dumps(record))
    (folder / "rows.data").write_text(json.dumps(CANARIES))
    program = [sys.executable, Path(__file__).with_name("clinic.py"), front_end, *WORDS.format(**CANARIES).split()]
    private = {"WARD": CANARIES["ward"], "DOOR": str(CANARIES["door"]), "HF_TOKEN": CANARIES["token"]}
    return subprocess.run(
        [sys.executable, "-m", "anabranch", "launch", "--ignore", "tag", *options, "--", *program],
        cwd=folder,
        env=os.environ | private,
        capture_output=True,
        text=True,
        timeout=300,
    )


@pytest.mark.parametrize("own_data", [False, True], ids=["shared data", "own data"])
@pytest.mark.parametrize("front_end", ["trainer", "lightning", "loop"])
async def test_only_what_the_manual_lists_leaves_the_machine(tmp_path, front_end, own_data):
    def train_through(url):
        return launch(tmp_path / "site", front_end, *["--own-data"] * own_data, url)

    def host():
        with up(tmp_path / "host/run", "--stay", "--set", "workers.heartbeat_s=20") as run:

            async def record():
                async with Recorder().before(run.url) as (url, recorder):
                    return await asyncio.to_thread(train_through, url), recorder.streams

            return *asyncio.run(record()), run.end()

    ended, streams, status = await asyncio.to_thread(host)
    assert (f"KeyError: '{CANARIES['patient']}'" in ended.stderr, status) == (True, 0), ended.stderr
    # The learning rate is a known setting. Without --own-data, evaluations and a loop's numbers are passed on.
    listed = {"rate"} | (set() if own_data else {"variable" if front_end == "loop" else "metric"})
    assert (
        await asyncio.to_thread(lambda: {name for one in streams for name in found_in(bytes(one), CANARIES)})
        == listed
    )
    stored = await asyncio.to_thread(found_below, tmp_path / "host", CANARIES)  # with the server's file and the log
    assert stored.keys() == listed, stored


def test_a_dry_run_names_what_would_be_sent_and_needs_no_run(tmp_path):
    ended = launch(tmp_path, "loop", "--dry-run")
    assert ended.returncode == 0, ended.stderr
    clear, rest = " ".join(ended.stdout.split()).split("As keyed digests")
    digests, omitted = rest.split("Not at all")
    assert "learning rate = 0.01235" in clear
    assert all(name in digests for name in ("argument --name", "variable WARD", "glucose in jane_doe.json"))
    assert all(name in omitted for name in ("argument --hub_token", "variable HF_TOKEN"))
    assert not (tmp_path / "jane_doe.pt").exists(), "it has not trained"
