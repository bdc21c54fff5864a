"""The page's server: what it answers, whom it refuses, what it leaves behind."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args
from unittest.mock import ANY
from urllib.parse import quote

import jsonschema
import pytest
from aiohttp import ClientResponse, ClientSession
from yarl import URL

from anabranch._version import VERSION
from anabranch.errors import CommandRefused, ServerError
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.options import PageOptions
from anabranch.orchestrator.reporting import history
from anabranch.orchestrator.reporting.event_log import ROUTINE
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.web import answers
from anabranch.orchestrator.web import app as page
from anabranch.orchestrator.web.app import serve_page
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.actions import ACTIONS
from anabranch.workers.member.synthetic import Pace
from tests.conftest import ServerFactory
from tests.support.harness import Bench, bench, make_spec
from tests.support.wait import PATIENCE_S, wait_until

TOKEN = "let-me-in"
STATIC = Path(page.__file__).parent / "static"


def has_ipv6() -> bool:
    with suppress(OSError), socket.socket(socket.AF_INET6) as probe:
        probe.bind(("::1", 0))
        return True
    return False


@dataclass
class Served:
    """A run with one worker, its page, and a client."""

    run: Bench
    address: str
    http: ClientSession

    async def get(self, path: str, **options: Any) -> tuple[int, str]:
        async with self.http.get(self.address + path, **options) as response:
            return response.status, await response.text()

    async def status(self) -> dict[str, Any]:
        code, body = await self.get("api/status")
        assert code == 200
        picture: dict[str, Any] = json.loads(body)
        return picture

    async def control(self, action: str, token: str | None = None) -> int:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        async with self.http.post(f"{self.address}api/control/{action}", headers=headers) as response:
            return response.status


@asynccontextmanager
async def served(run_url: str, run_name: str, token: str | None = TOKEN) -> AsyncIterator[Served]:
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("only", Pace(step_s=0.003))
        await run.reach(1)
        async with serve_page(run.synchronizer, PageOptions(token=token)) as address, ClientSession() as http:
            yield Served(run, address, http)


@asynccontextmanager
async def _starting(
    run_url: str, run_name: str, *, token: str | None = TOKEN
) -> AsyncIterator[tuple[str, ClientSession]]:
    """The page of a synchronizer that has not started: no Redis needed."""
    synchronizer = Synchronizer(RunUrl.parse(run_url), make_spec(run_name))
    async with serve_page(synchronizer, PageOptions(token=token)) as address, ClientSession() as http:
        yield address, http


@dataclass(frozen=True)
class Sent:
    """One server-sent event."""

    kind: str
    identity: str
    data: Any


def test_every_condition_of_a_member_has_its_glyph() -> None:
    table = (STATIC / "tables.js").read_text()
    [glyphs] = re.findall(r"const CONDITIONS = \{(.*?)\};", table, re.DOTALL)
    known = {name.strip() for name in re.findall(r'([\w ]+)"?: "', glyphs)}
    assert known == set(get_args(eligibility.Condition))


async def next_event(response: ClientResponse) -> Sent:
    fields: dict[str, str] = {}
    while line := (await response.content.readline()).decode().rstrip("\n"):
        name, _, value = line.partition(": ")
        fields[name] = value
    return Sent(fields["event"], fields["id"], json.loads(fields["data"]))


async def next_of(response: ClientResponse, kind: str) -> Sent:
    async with asyncio.timeout(PATIENCE_S):
        while (event := await next_event(response)).kind != kind:
            pass
    return event


# --- what it answers --------------------------------------------------------------------------------------


async def test_the_page_and_its_files(run_url: str, run_name: str) -> None:
    kinds = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
    files = {f"static/{file.name}": kinds[file.suffix] for file in STATIC.iterdir()}
    async with served(run_url, run_name) as shown:
        for path, kind in {"": "text/html", "static/icon.svg": "image/svg+xml", **files}.items():
            async with shown.http.get(shown.address + path) as response:
                assert (response.status, response.content_type) == (200, kind), path
                body = await response.text()
            if kind == "text/html":
                assert not re.search(r"https?://|\bstyle=|<style|\bon\w+=|<script>", body), "the policy forbids these"


def test_page_and_event_log_agree_on_what_is_routine() -> None:
    found = re.search(r"const ROUTINE = new Set\((\[.*\])\)", (STATIC / "known.js").read_text())
    assert found
    assert set(json.loads(found[1])) == ROUTINE


def test_scripts_import_only_each_other() -> None:
    assert {"page.js", "member.js"} < {script.name for script in STATIC.glob("*.js")}
    for script in STATIC.glob("*.js"):
        for line in script.read_text().splitlines():
            if line.startswith("import"):
                found = re.fullmatch(r'import (?:\{ .+ \} from )?"\./(\w+\.js)";', line)
                assert found, (script.name, line)
                assert (STATIC / found[1]).is_file(), (script.name, line)


async def test_unknown_paths_are_not_found(run_url: str, run_name: str) -> None:
    async with _starting(run_url, run_name) as (address, http):
        for path in ("no", "static/app.py", "static/..%2fapp.py", "static/%2e%2e/app.py", "api/", "api/control/a/b"):
            async with http.get(URL(address + path, encoded=True)) as response:
                assert response.status == 404, path
                assert response.headers["X-Content-Type-Options"] == "nosniff"


async def test_every_answer_has_the_security_headers(run_url: str, run_name: str) -> None:
    async with _starting(run_url, run_name) as (address, http):
        for path, host in (("", "localhost"), ("api/stream", "localhost"), ("no", "localhost"), ("", "evil.example")):
            async with http.get(address + path, headers={"Host": host}) as response:
                policy = response.headers["Content-Security-Policy"]
                assert "default-src 'self'" in policy
                assert "frame-ancestors 'none'" in policy
                assert "unsafe" not in policy
                assert response.headers["Referrer-Policy"] == "no-referrer"
                assert response.headers["Cache-Control"] == "no-store"
                assert response.headers["Cross-Origin-Resource-Policy"] == "same-origin"


async def test_status_has_what_the_page_draws(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        picture = await shown.status()
    assert (picture["run"], picture["phase"]) == (run_name, "training")
    assert picture["leader"] is picture["hearing"] is True
    assert (picture["release"], picture["epoch"], picture["checkpoint"]) == (VERSION, 1, None)
    assert picture["url"] == run_url == picture["address"].strip("'")
    assert 0 <= time.time() - picture["time"] < PATIENCE_S
    assert picture["live"] == picture["participating"] == 1
    assert picture["tokens"] > 0
    assert [fragment["version"] >= 1 for fragment in picture["fragments"]] == [True, True]
    [member] = picture["members"]
    assert (member["name"], member["label"], member["condition"]) == ("only", "synthetic", "live")
    [row] = picture["ledger"]
    assert row["name"] == "only"
    assert row["unexplained"] == 0
    for round_ in picture["open"]:
        assert round_["phase"] in {"collecting", "grace", "merging"}
        assert round_["deadline_left_s"] > 0


async def test_a_synchronizer_without_a_run_yet_has_a_page(run_url: str, run_name: str) -> None:
    async with _starting(run_url, run_name) as (address, http):
        async with http.get(address + "api/status") as response:
            picture = await response.json()
        assert (picture["phase"], picture["leader"]) == ("starting", False)
        async with http.get(address + "api/stream") as response:
            assert (await next_event(response)).data["phase"] == "starting"


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")
async def test_the_address_of_a_page_on_ipv6_can_be_opened(run_url: str, run_name: str) -> None:
    synchronizer = Synchronizer(RunUrl.parse(run_url), make_spec(run_name))
    async with serve_page(synchronizer, PageOptions(host="::1")) as address, ClientSession() as http:
        assert address.startswith("http://[::1]:")
        async with http.get(address) as response:
            assert response.status == 200


async def test_health(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        code, body = await shown.get("healthz")
        assert code == 200
        assert json.loads(body) == {"ok": True, "why": None, "findings": ANY, "leader": True, "release": VERSION}


async def test_without_redis_it_says_so_and_takes_no_command(server_factory: ServerFactory, run_name: str) -> None:
    server = server_factory()
    async with served(f"{server.url}?run={run_name}", run_name) as shown:
        await asyncio.to_thread(server.stop)

        async def health(code: int) -> bool:
            return (await shown.get("healthz"))[0] == code

        await wait_until(lambda: health(503), "/healthz is 503")
        assert (await shown.status())["phase"] == "Redis does not answer"
        assert await shown.control("pause", TOKEN) == 503
        await asyncio.to_thread(server.start)
        await wait_until(lambda: health(200), "/healthz is 200 again")


# --- the API ----------------------------------------------------------------------------------------------


ASKED = {  # a path of the description: what to ask for
    "/member/{name}": ["member/only"],
    "/static/{file}": ["static/page.js"],
    "/api/members": ["api/members", "api/members?q=ONLY&limit=1&offset=0"],
    "/api/members/{name}": ["api/members/only", "api/members/nobody"],
    "/api/events": [
        "api/events",
        "api/events?after=1&limit=3",
        "api/events?kind=joined,born&name=only",
        "api/events?limit=x",
    ],
}


async def test_the_api_is_as_it_is_described(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        described = json.loads((await shown.get("api/openapi.json"))[1])
        [action] = described["paths"]["/api/control/{action}"]["parameters"]
        assert action["schema"]["enum"] == list(ACTIONS)
        app = page.make_app(shown.run.synchronizer, PageOptions())
        there = {route.resource.canonical for route in app.router.routes() if route.resource is not None}
        assert set(described["paths"]) == there
        for path, item in described["paths"].items():
            if "get" not in item or path == "/api/stream":
                continue
            for asked in ASKED.get(path, [path[1:]]):
                async with shown.http.get(shown.address + asked) as response:
                    [(kind, content)] = item["get"]["responses"][str(response.status)]["content"].items()
                    assert response.content_type in (kind, "text/html"), asked
                    if kind == "application/json":
                        jsonschema.validate(
                            await response.json(), {**content["schema"], "components": described["components"]}
                        )


async def test_members_are_found_by_words_and_in_parts(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        for name in ("box-1", "box-2"):
            shown.run.add(name, Pace(step_s=0.003))
        await wait_until(lambda: len(shown.run.state.members) == 3, "all have joined")

        async def names(query: str) -> tuple[int, list[str]]:
            found = json.loads((await shown.get(f"api/members?{query}"))[1])
            return found["total"], [member["name"] for member in found["members"]]

        assert await names("") == (3, ["box-1", "box-2", "only"])
        assert await names("q=BOX") == (2, ["box-1", "box-2"])
        assert await names("q=box&offset=1&limit=5") == (2, ["box-2"])
        assert await names("q=nobody") == (0, [])
        assert (await shown.get("api/members?limit=-1"))[0] == 400
        assert (await shown.get("api/members?offset=²"))[1].startswith("offset = '²': a whole number is expected")


def test_of_many_members_those_with_trouble_are_shown() -> None:
    well = {"label": "", "role": "worker", "condition": "live", "complaint": None}
    members = [{**well, "name": f"w{number:03}"} for number in range(2 * answers.MEMBERS_SHOWN)]
    members[-1]["condition"], members[-2]["complaint"] = "stuck", "its contributions are refused"
    found = answers.select({"members": members})
    assert [member["name"] for member in found["members"]][:3] == ["w098", "w099", "w000"]
    assert (found["total"], len(found["members"])) == (len(members), answers.MEMBERS_SHOWN)
    others = answers.select({"members": members}, offset=60, limit=3)["members"]
    assert [member["name"] for member in others] == ["w058", "w059", "w060"]


def test_a_page_is_told_of_some_members_and_of_all_in_sum() -> None:
    well = {"label": "", "role": "worker", "condition": "live", "complaint": None, "loss": 2.0, "serving": None}
    many = answers.MEMBERS_SHOWN + 1
    members = [{**well, "name": f"w{number:03}"} for number in range(many)]
    members[-1] |= {"loss": 2.0 + many, "serving": {"says": "is idle"}}
    left = [{"name": members[-1]["name"]}, {"name": "old"}]
    ledger = [{"name": member["name"], "processed": 10.0, "applied": 7.0} for member in members]
    shown = {"run": "mine", "members": members, "departed": left, "ledger": ledger, "pace": {"worker_hours": 2.5}}
    assert answers.for_page(shown, 0.5) == {
        **shown,
        "cost": 1.25,
        "members": members[:-1],
        "others_serving": members[-1:],
        "departed": [{"name": members[-1]["name"], "back": True}, {"name": "old", "back": False}],
        "conditions": {"live": many},
        "ledger": ledger[:-1],
        "ledger_total": {"processed": 10.0 * many, "applied": 7.0 * many},
        "ledger_rows": many,
    }
    few = answers.for_page({**shown, "members": members[:1], "ledger": ledger[:1]})
    assert (few["cost"], few["ledger"], few["ledger_total"]) == (None, ledger[:1], None)
    gone = answers.for_page({**shown, "members": members[:1], "ledger": ledger[:2]})["ledger"]
    assert gone == ledger[:2], "those who have left, too, while there is room"
    assert answers.for_page({**shown, "pace": {}}, 0.5)["cost"] is None
    assert answers.for_page({"phase": "starting"}) == {"phase": "starting"}


def test_which_events_are_wanted() -> None:
    merged, joined = {"kind": "merged"}, {"kind": "joined", "name": "box"}
    for choice, wanted in (
        (answers.chooser((), "", rare=False), [True, True]),
        (answers.chooser((), "", rare=True), [False, True]),
        (answers.chooser(("merged",), "", rare=True), [True, False]),
        (answers.chooser((), "box", rare=False), [False, True]),
        (answers.chooser((), "other", rare=False), [False, False]),
    ):
        assert [choice(merged), choice(joined)] == wanted


def test_numbers_in_a_query_are_whole_and_bounded() -> None:
    assert answers.number(None, "limit", 7) == 7
    assert answers.number("12", "limit", 7) == 12
    assert answers.number("1001", "limit", 7) == 1000
    assert answers.number("5000", "after", 7, most=9000) == 5000


async def test_what_is_asked_of_events_reaches_the_event_log_and_why_it_cannot_be_read_the_asker(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[tuple[Any, ...]] = []
    merged, joined = {"kind": "merged"}, {"kind": "joined", "name": "a"}

    async def events(_: Any, wanted: Any, *others: Any) -> dict[str, Any]:
        asked.append((wanted(merged), wanted(joined), *others))
        if len(asked) > 4:
            raise (CommandRefused("XRANGE is refused"), TimeoutError())[len(asked) - 5]
        return {"events": [joined], "older": ""}

    monkeypatch.setattr(answers, "events", events)
    queries = ("", "?after=7&limit=0", "?kind=merged,born&before=12-3", "?rare=1&name=a&limit=9", "", "")
    found = []
    async with _starting(run_url, run_name) as (address, http):
        for query in (*queries, "?before=yesterday"):
            async with http.get(f"{address}api/events{query}") as response:
                found.append((response.status, (await response.text()).strip()))
    assert asked[:4] == [
        (True, True, None, "", answers.EVENTS_SHOWN),
        (True, True, 7, "", 1),
        (True, False, None, "12-3", answers.EVENTS_SHOWN),
        (False, True, None, "", 9),
    ]
    assert [(code, json.loads(body)) for code, body in found[:4]] == 4 * [(200, {"events": [joined], "older": ""})]
    assert found[4:6] == [(503, "XRANGE is refused"), (503, page.NO_ANSWER)]
    assert found[6][0] == 400
    assert "before = 'yesterday': expected the `older` value of a previous response" in found[6][1]


async def test_events_are_read_back_to_the_first(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        await shown.run.reach(30)
        found: list[dict[str, Any]] = []
        older = ""
        while not found or older:
            code, body = await shown.get(f"api/events?limit=40{older and f'&before={older}'}")
            assert code == 200
            part = json.loads(body)
            older = part["older"]
            found += part["events"]
        numbers = [event["id"] for event in found]
        assert numbers == list(range(numbers[0], 0, -1)), "each once, without a gap"
        later = json.loads((await shown.get(f"api/events?after={numbers[5]}&limit=3"))[1])["events"]
        assert [event["id"] for event in later] == [numbers[4], numbers[3], numbers[2]]
        rare = json.loads((await shown.get("api/events?rare=1"))[1])["events"]
        assert {event["kind"] for event in rare} == {"joined", "init asked", "born"}
        [joined] = json.loads((await shown.get("api/events?kind=joined&name=only"))[1])["events"]
        assert joined["name"] == "only"
        assert (await shown.get("api/events?before=yesterday"))[0] == 400


async def test_only_the_leader_is_ready(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        assert (await shown.get("readyz"))[0] == 200
        second = Synchronizer(RunUrl.parse(run_url), make_spec(run_name))
        async with serve_page(second, PageOptions()) as address:
            for path, code in (("healthz", 200), ("readyz", 503), ("metrics", 200), ("api/history", 200)):
                async with shown.http.get(address + path) as response:
                    assert response.status == code, path


def test_json_is_strict_and_says_what_it_left_out() -> None:
    assert answers.to_json({"a": 1.5}) == '{"a":1.5}'
    assert json.loads(answers.to_json({"a": [float("nan"), {"b": float("inf")}], "c": 1})) == {
        "a": [None, {"b": None}],
        "c": 1,
        "not_finite": True,
    }


async def test_the_history_outlives_a_leader(run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "WRITE_EVERY_S", 0.0)
    monkeypatch.setattr(history, "RUN_EVERY_S", 0.01)
    async with served(run_url, run_name) as shown:
        term = shown.run.synchronizer.term
        assert term is not None
        await wait_until(lambda: len(term.history.run.rows) > 2, "there are curves")
        await shown.run.settle()
        before = json.loads((await shown.get("api/history"))[1])["run"]
    successor = Synchronizer(RunUrl.parse(run_url), make_spec(run_name))
    leads = asyncio.create_task(successor.run(), name="successor")
    try:
        await wait_until(lambda: successor.has_stored, "it leads")
        after = answers.curves(successor)["run"]
    finally:
        successor.end()
        await leads
    assert after["time"][:3] == before["time"][:3]
    assert after["tokens"][:3] == before["tokens"][:3]


# --- events -----------------------------------------------------------------------------------------------


async def test_events_deliver_status_and_event_log_and_resume(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        url = shown.address + "api/stream"
        async with shown.http.get(url) as response:
            assert response.content_type == "text/event-stream"
            event_log = await next_of(response, "tape")
            status = await next_of(response, "status")
            later = await next_of(response, "tape")
        numbers = [event["number"] for event in event_log.data]
        assert numbers == list(range(numbers[0], numbers[-1] + 1))
        assert all(event["reason"] and event["kind"] and event["time"] for event in event_log.data)
        assert status.data["run"] == run_name
        assert later.data[0]["number"] == numbers[-1] + 1
        async with shown.http.get(url, headers={"Last-Event-ID": event_log.identity}) as response:
            resumed = await next_of(response, "tape")
        assert resumed.data[0]["number"] == numbers[-1] + 1, "goes on where the page stopped"


async def test_an_id_of_another_life_gets_everything(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        owner = shown.run.synchronizer.owner
        lives = ("another-life-7", "feedfacefeedface-99999", "x", "-1", "9" * 5000, "²", f"{owner}-²", f"{owner}-")
        for last in lives:
            headers = {"Last-Event-ID": last}
            async with shown.http.get(shown.address + "api/stream", headers=headers) as response:
                assert (await next_of(response, "tape")).data[0]["number"] == 1, last


async def test_beyond_those_that_are_held_a_page_gets_a_picture_and_asks_again(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page, "MAX_STREAMS", 2)
    monkeypatch.setattr(page, "REFRESH_S", 0.05)
    async with _starting(run_url, run_name) as (address, http):
        url = address + "api/stream"
        async with http.get(url) as first, http.get(url) as second:
            await next_of(first, "status")  # and reads no more
            await next_of(second, "status")
            for _ in range(3):
                async with http.get(url) as third:
                    assert re.findall(r"^event: (.*)$", await third.text(), re.MULTILINE) == ["status", "again"]
            monkeypatch.setattr(page, "MAX_ANSWERED", 2)
            async with http.get(url) as refused:
                assert (refused.status, await refused.text()) == (503, "too many open status pages (limit 2)\n")

        async def room_again() -> bool:
            async with http.get(url) as response:
                return response.status == 200

        await wait_until(room_again, "who left makes room")


async def test_a_proxy_is_told_to_pass_events_on_as_they_come(run_url: str, run_name: str) -> None:
    async with _starting(run_url, run_name) as (address, http), http.get(address + "api/stream") as response:
        assert response.headers["X-Accel-Buffering"] == "no"
        assert response.headers["Cache-Control"] == "no-store"


async def test_streams_leave_a_browser_a_connection(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those beyond end after one picture, and go on where they were."""
    monkeypatch.setattr(page, "MAX_HERE", 1)
    async with served(run_url, run_name) as shown:
        url = shown.address + "api/stream"
        async with shown.http.get(url) as held:
            await next_of(held, "status")
            async with shown.http.get(url) as other:
                said = (await other.read()).decode()
            assert re.findall(r"^event: (.*)$", said, re.MULTILINE) == ["names", "tape", "status", "again"]
            assert said.startswith(f"retry: {page.RETRY_MS}\n"), "it asks again soon"
            last = re.findall(r"^id: (.*)$", said, re.MULTILINE)[-1]
            await shown.run.reach(max(shown.run.versions()) + 1)
            async with shown.http.get(url, headers={"Last-Event-ID": last}) as again:
                assert (await next_of(again, "tape")).data[0]["number"] == int(last.split("-")[1]) + 1
            await next_of(held, "status")


async def test_what_other_pages_of_a_host_leave_is_taken(run_url: str, run_name: str) -> None:
    """Cookies are for a host, whatever its port: on localhost those of every tool there come along."""
    async with _starting(run_url, run_name) as (address, http):
        for headers in ({"Cookie": "a=" + "b" * 60_000}, {"Referer": address + "c" * 60_000}):
            async with http.get(address, headers=headers) as response:
                assert response.status == 200
        async with http.get(f"{address}?from={'d' * 60_000}") as response:
            assert response.status == 200


async def test_a_page_that_hung_up_leaves_nothing_behind(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page, "REFRESH_S", 0.05)
    async with _starting(run_url, run_name) as (address, http):
        before = len(asyncio.all_tasks())
        async with http.get(address + "api/stream") as response:
            await next_of(response, "status")
            assert len(asyncio.all_tasks()) > before
            response.close()
        await wait_until(lambda: len(asyncio.all_tasks()) <= before, "the handler has ended")


async def test_it_shuts_down_at_once_with_pages_open(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(page, "SHUTDOWN_S", 4 * PATIENCE_S)
    synchronizer = Synchronizer(RunUrl.parse(run_url), make_spec(run_name))
    async with AsyncExitStack() as clients:
        http = await clients.enter_async_context(ClientSession())
        async with serve_page(synchronizer, PageOptions()) as address:
            for _ in range(3):
                response = await clients.enter_async_context(http.get(address + "api/stream"))
                await next_of(response, "status")
            started = time.monotonic()
        assert time.monotonic() - started < PATIENCE_S, "pages do not hold it up until its time is over"
        assert b"event: history" in await response.content.read(), "the pages see the end of their streams"


# --- whom it refuses --------------------------------------------------------------------------------------


HOSTS = {
    "evil.example": 403,
    "evil.example:80": 403,
    "127.0.0.1.evil.example": 403,
    "10.0.0.1": 403,
    "localhost:1234": 200,
    "LOCALHOST": 200,
    "[::1]:1234": 200,
    "[::1]": 200,
}


async def test_only_its_own_names_reach_it(run_url: str, run_name: str) -> None:
    async with _starting(run_url, run_name) as (address, http):
        for host, code in HOSTS.items():
            for path in ("", "api/status", "api/stream", "healthz", "static/page.js"):
                async with http.get(address + path, headers={"Host": host}) as response:
                    assert response.status == code, (host, path)
            async with http.post(address + "api/control/stop", headers={"Host": host}) as response:
                assert response.status == (401 if code == 200 else 403), host


async def test_control_needs_the_token_and_acts(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        for wrong in (None, "", "wrong", TOKEN + "x", "ü", "\udcff"):
            assert await shown.control("pause", wrong) == 401
        assert await shown.control("format", TOKEN) == 404
        async with shown.http.get(shown.address + "api/control/pause") as response:
            assert response.status == 405, "a link or an image cannot pause a run"
        assert shown.run.event_log("announced") == []
        assert await shown.control("pause", TOKEN) == 202
        await wait_until(lambda: shown.run.state.paused and not shown.run.state.rounds, "the run is paused")
        assert (await shown.status())["phase"] == "paused"
        await wait_until(
            lambda: "paused (by page)" in {event["reason"] for event in shown.run.event_log("announced")},
            "it is in the event log",
        )
        versions = shown.run.versions()
        assert await shown.control("resume", TOKEN) == 202
        await shown.run.reach(max(versions) + 1)


async def test_only_pages_of_our_own_control(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:
        own = shown.address.rstrip("/")
        for origin, code in ((own, 202), ("http://evil.example", 403), ("null", 403), (f"{own}.evil.example", 403)):
            headers = {"Authorization": f"Bearer {TOKEN}", "Origin": origin}
            async with shown.http.post(shown.address + "api/control/resume", headers=headers) as response:
                assert response.status == code, origin


async def test_settings_and_members_can_be_changed(run_url: str, run_name: str) -> None:
    async with served(run_url, run_name) as shown:

        async def post(action: str, body: Any) -> tuple[int, str]:
            headers, url = {"Authorization": f"Bearer {TOKEN}"}, f"{shown.address}api/control/{action}"
            async with shown.http.post(url, headers=headers, json=body) as response:
                return response.status, await response.text()

        assert json.loads((await shown.get("api/settings"))[1])["rounds.quorum"] == 1
        for action, wrong in (("set", None), ("set", {"key": "rounds.quorum"}), ("drain", []), ("drop", {"key": 5})):
            code, said = await post(action, wrong)
            assert (code, f"{action}: a body like" in said) == (400, True)
        assert await post("set", {"key": "rounds.quorum", "value": 0}) == (400, ANY)
        for action in ("drain", "drop", "admit"):
            code, said = await post(action, {"key": "onyl"})
            assert (code, said.startswith(f"{action}: no member named 'onyl'")) == (400, True)
        assert "cannot change at run time" in (await post("set", {"key": "rounds.fragments", "value": 3}))[1]
        assert (await post("set", {"key": "rounds.quorum", "value": 2}))[0] == 202
        await wait_until(lambda: shown.run.state.spec.rounds.quorum == 2, "it is set")
        for adaptive in (True, False):
            assert (await post("set", {"key": "rounds.adaptive", "value": adaptive}))[0] == 202
            await wait_until(lambda want=adaptive: shown.run.state.spec.rounds.adaptive == want, "it is set")
        assert (await post("drain", {"key": "only"}))[0] == 202
        await shown.run.tasks["only"]


async def test_without_a_token_nobody_controls(run_url: str, run_name: str) -> None:
    tries: list[dict[str, str]] = [{}, {"Authorization": "Bearer "}, {"Authorization": "Bearer None"}]
    for token in (None, ""):
        async with _starting(run_url, run_name, token=token) as (address, http):
            for headers in tries:
                async with http.post(address + "api/control/stop", headers=headers) as response:
                    assert response.status == 401


async def test_a_token_of_ones_own_may_have_any_letters(run_url: str, run_name: str) -> None:
    """As `openssl rand -base64` makes them; the page quotes what is typed there."""
    token = "q+/ü="
    async with _starting(run_url, run_name, token=token) as (address, http):
        for given, code in ((quote(token, safe=""), 202), (token, 202), ("q%2B", 401), ("", 401)):
            headers = {"Authorization": f"Bearer {given}"}
            async with http.post(address + "api/control/pause", headers=headers) as response:
                assert response.status == code, given


async def test_behind_a_proxy_the_page_answers_to_the_names_it_was_given(run_url: str, run_name: str) -> None:
    synchronizer = Synchronizer(RunUrl.parse(run_url), make_spec(run_name))
    options = PageOptions(names=("Runs.example.org",))
    async with serve_page(synchronizer, options) as address, ClientSession() as http:
        for host, expected in (("runs.example.org", 200), ("runs.example.org:8080", 200), ("other.example.org", 403)):
            async with http.get(address, headers={"Host": host}) as response:
                assert response.status == expected
                if expected == 403:
                    said = await response.text()
                    assert "behind a proxy, start it with --page-name other.example.org" in said


async def test_a_taken_port_is_named(run_url: str, run_name: str) -> None:
    async with _starting(run_url, run_name) as (address, _):
        port = int(address.rsplit(":", 1)[1].rstrip("/"))
        synchronizer = Synchronizer(RunUrl.parse(run_url), make_spec(run_name))
        with pytest.raises(ServerError, match=rf"127\.0\.0\.1:{port}.*choose another port for the page: --page-port"):
            async with serve_page(synchronizer, PageOptions(port=port)):
                pass
