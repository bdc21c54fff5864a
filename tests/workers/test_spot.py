"""Spot machines: the metadata services of three clouds, played by a server of the test's own."""

from __future__ import annotations

import json
import logging
import queue
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from anabranch.errors import UsageError
from anabranch.workers import spot
from tests.support.harness import bench, make_spec
from tests.support.wait import PATIENCE_S, wait_until
from tests.support.zygote import Forked

TIME = "2026-12-23T08:22:00Z"
AZURE = {
    "DocumentIncarnation": 2,
    "Events": [
        {
            "EventId": "1",
            "EventType": "Preempt",
            "Resources": ["other"],
            "NotBefore": "Mon, 19 Sep 2026 18:29:47 GMT",
        },
        {"EventId": "2", "EventType": "Reboot", "Resources": ["mine"], "NotBefore": "Mon, 19 Sep 2026 18:29:47 GMT"},
    ],
}
OWN = {"EventId": "3", "EventType": "Preempt", "Resources": ["other", "mine"], "NotBefore": ""}

#: What each cloud's service wants to be told, and says before and after the notice; then what comes of it.
CLOUDS = {
    "aws": (
        {"/latest/meta-data/spot/instance-action": ("X-aws-ec2-metadata-token", "secret")},
        None,
        json.dumps({"action": "terminate", "time": TIME}),
        f"aws is preempting this machine (terminate at {TIME})",
    ),
    "azure": (
        {"/metadata/scheduledevents?api-version=2020-07-01": ("Metadata", "true")},
        json.dumps(AZURE),
        json.dumps({**AZURE, "Events": [*AZURE["Events"], OWN]}),
        "azure is preempting this machine (Preempt at once)",
    ),
    "gcp": (
        {"/computeMetadata/v1/instance/preempted": ("Metadata-Flavor", "Google")},
        "FALSE",
        "TRUE",
        "gcp is preempting this machine (preempted)",
    ),
}


class Metadata(ThreadingHTTPServer):
    """`notice`: whether the machine is to go. Whoever leaves out the header gets nothing, as in the cloud."""

    daemon_threads = True

    def __init__(self, cloud):
        super().__init__(("127.0.0.1", 0), Answers)
        self.cloud, self.notice, self.asked = CLOUDS[cloud], False, 0
        self.address = f"http://127.0.0.1:{self.server_port}"


class Answers(BaseHTTPRequestHandler):
    def do_PUT(self):
        self._say("secret" if self.headers["X-aws-ec2-metadata-token-ttl-seconds"] else None)

    def do_GET(self):
        headers, before, after, _ = self.server.cloud
        if self.path.startswith("/metadata/instance/compute/name"):
            self._say("mine")
        elif self.path in headers and self.headers[headers[self.path][0]] == headers[self.path][1]:
            self.server.asked += 1
            self._say(after if self.server.notice else before)
        else:
            self.send_error(400)

    def _say(self, text):
        self.send_response(200 if text else 404)
        self.send_header("Content-Length", str(len(text or "")))
        self.end_headers()
        self.wfile.write((text or "").encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def metadata(request):
    with Metadata(request.param) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(autouse=True)
def _often(monkeypatch):
    monkeypatch.setattr(spot, "ASK_EVERY_S", 0.01)


@pytest.mark.parametrize(("metadata", "cloud"), [(cloud, cloud) for cloud in CLOUDS], indirect=["metadata"])
async def test_a_notice_is_heard_once_it_is_there(metadata, cloud):
    told = queue.Queue()
    over = spot.watch(f"{cloud}={metadata.address}/", told.put)
    await wait_until(lambda: metadata.asked > 3, "it asks again and again")
    assert told.empty()
    metadata.notice = True
    assert told.get(timeout=PATIENCE_S) == metadata.cloud[3]
    over.set()


@pytest.mark.parametrize(
    ("events", "reason"),
    [
        (None, None),
        ([("Reboot", "mine", "")], None),
        ([("Preempt", "other", "")], None),
        ([("Preempt", "other", ""), ("Terminate", "mine", "19 Sep")], "Terminate at 19 Sep"),
    ],
)
def test_of_azures_events_those_count_that_end_this_machine(monkeypatch, events, reason):
    """Its name is asked for only if some machine ends."""
    asked = []

    def get(address, headers):
        asked.append(address.partition("?")[0])
        if address.startswith("here/metadata/instance/compute/name?"):
            return "mine"
        listed = [{"EventType": what, "Resources": [who], "NotBefore": when} for what, who, when in events or ()]
        return "" if events is None else json.dumps({"Events": listed})

    monkeypatch.setattr(spot, "_get", get)
    assert spot.CLOUDS["azure"][1]("here") == reason
    ends = any(what != "Reboot" for what, _, _ in events or ())
    assert asked == ["here/metadata/scheduledevents", "here/metadata/instance/compute/name"][: 1 + ends]


def test_where_the_services_are():
    assert {cloud: spot.parse_cloud(cloud) for cloud in spot.CLOUDS} == {
        "aws": ("aws", "http://169.254.169.254"),
        "azure": ("azure", "http://169.254.169.254"),
        "gcp": ("gcp", "http://metadata.google.internal"),
    }
    with pytest.raises(UsageError, match="expected one of aws, azure, gcp"):
        spot.parse_cloud("ec2")


@pytest.mark.parametrize("metadata", ["gcp"], indirect=True)
async def test_a_service_that_does_not_answer_is_said_once(metadata, caplog):
    caplog.set_level(logging.INFO, logger="anabranch.worker")
    over = spot.watch(f"aws={metadata.address}", lambda reason: None)  # another cloud's: it refuses

    def warnings():
        return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]

    await wait_until(warnings, "it is said")
    assert "Check that this machine is in that cloud" in warnings()[0]
    metadata.cloud = CLOUDS["aws"]
    await wait_until(lambda: "is responding again" in caplog.messages[-1], "it is over")
    over.set()
    assert len(warnings()) == 1


@pytest.mark.parametrize("metadata", ["gcp"], indirect=True)
async def test_a_worker_leaves_in_order_when_its_machine_is_taken_back(metadata, run_url, run_name, tmp_path):
    said = tmp_path / "said"
    command = [
        sys.executable,
        "-m",
        "anabranch",
        "worker",
        run_url,
        "--name",
        "spot",
        "--task",
        "synthetic",
        "--spot",
        f"gcp={metadata.address}",
        "--on-notice",
        f'echo "$ANABRANCH_NOTICE" > {said}',
    ]
    async with bench(run_url, make_spec(run_name)) as run:
        with Forked(command) as process:
            await run.reach(1)
            metadata.notice = True
            row = await run.parted("spot")
            assert process.wait(PATIENCE_S) == 0
        assert row["lost"] == 0
        assert row["applied"] > 0
        assert (await run.logged_events("gone"))[0]["reason"] == f"spot left: {metadata.cloud[3]}"
        await wait_until(lambda: said.exists() and said.read_text(), "the command has run")
        assert said.read_text() == f"{metadata.cloud[3]}\n"


@pytest.mark.parametrize("metadata", ["azure"], indirect=True)
def test_azure_gets_two_minutes_for_its_first_list_of_events(metadata, monkeypatch, caplog):
    real, waits, told = spot._open, [], []

    def slow_at_first(request, timeout):
        if "scheduledevents" in request.full_url:
            waits.append(timeout)
            if len(waits) == 1 and timeout < 120:
                raise TimeoutError
        return real(request, timeout=timeout)

    monkeypatch.setattr(spot, "_open", slow_at_first)
    metadata.notice = True
    spot._watch("azure", metadata.address, told.append, threading.Event())
    assert (told, waits[1:], caplog.messages) == ([metadata.cloud[3]], [spot.ANSWER_S], [])
