"""The status page as an aiohttp application: one static page, server-sent events, JSON, a health check.

Loopback by default. Requests must name the page's own host (a page elsewhere cannot reach it through a rebound
DNS name); requests that change the run need the control token.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from html import escape
from importlib import resources
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, get_args
from urllib.parse import unquote_to_bytes, urlsplit

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST

from anabranch.errors import CommandRefused, ServerError, UsageError
from anabranch.installation import install_command
from anabranch.orchestrator.options import PageOptions
from anabranch.orchestrator.web import answers
from anabranch.queue.client.connection import connect
from anabranch.queue.client.retries import STALL
from anabranch.queue.client.server_errors import NO_ANSWER
from anabranch.queue.client.streams import send_command
from anabranch.queue.protocol.actions import ACTIONS, Action, Takes
from anabranch.queue.protocol.messages import LABEL_LIMIT

if TYPE_CHECKING:
    from anabranch.orchestrator.synchronizer import Synchronizer

REFRESH_S = 0.25  # at most four updates per second and page
MAX_BUSY_SHARE = 0.05  # share of the event loop's time that building the status may take
RETRY_MS = 1000  # how soon a page that lost its stream asks again
MAX_STREAMS = 32  # held open at the same time
MAX_ANSWERED = 4 * MAX_STREAMS  # including those that get one status and reconnect
MAX_HERE = 5  # per address: a browser has six connections to a host and needs one for other requests
CONTROL_S = 5.0  # a command that Redis does not take for so long fails
OUTCOME_POLL_S = 0.05
MAX_LINE_BYTES = 64 * 1024  # bytes of a header's line or an address: cookies of everything on localhost come along
SHUTDOWN_S = 1.0  # for requests under way; streams are ended
WRITE_S = 20.0  # a page that takes nothing for so long is gone
_ENTRY = re.compile(r"\d{1,20}-\d{1,20}")  # a stream's
_LOOPBACK = frozenset({"localhost", "127.0.0.1", "[::1]", "::1"})
_WEB = resources.files("anabranch.orchestrator.web")
_STATIC = _WEB / "static"
_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}
_STREAM_HEADERS = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "X-Accel-Buffering": "no",  # nginx would hold events back until it has some kilobytes of them
}

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

SYNCHRONIZER: web.AppKey[Synchronizer] = web.AppKey("synchronizer")
OPTIONS: web.AppKey[PageOptions] = web.AppKey("options")
STREAMS: web.AppKey[dict[asyncio.Task[Any], str | None]] = web.AppKey("streams")
FRAMES: web.AppKey[_Frames] = web.AppKey("frames")


def make_app(synchronizer: Synchronizer, options: PageOptions) -> web.Application:
    app = web.Application(middlewares=[_guard], client_max_size=16 * 1024)
    app[SYNCHRONIZER] = synchronizer
    app[OPTIONS] = options
    app[STREAMS] = {}
    app[FRAMES] = _Frames(synchronizer, options.price_per_hour)
    app.router.add_get("/", partial(_page, "index.html"))
    app.router.add_get("/member/{name}", partial(_page, "member.html"))
    app.router.add_get("/static/{file}", _static)
    app.router.add_get("/api/status", _status)
    app.router.add_get("/api/members", _members)
    app.router.add_get("/api/members/{name}", _member)
    app.router.add_get("/api/history", _history)
    app.router.add_get("/api/jobs", _jobs)
    app.router.add_get("/api/events", _events)
    app.router.add_get("/api/stream", _stream, allow_head=False)
    app.router.add_get("/api/openapi.json", _description)
    app.router.add_get("/healthz", _health)
    app.router.add_get("/readyz", _ready)
    app.router.add_get("/metrics", _metrics)
    app.router.add_get("/api/settings", _settings)
    app.router.add_get("/api/install", _install)
    app.router.add_post("/api/control/{action}", _control)
    app.on_shutdown.append(_end_streams)
    return app


@asynccontextmanager
async def serve_page(synchronizer: Synchronizer, options: PageOptions) -> AsyncIterator[str]:
    """Serve until the block ends; yields the page's address. A taken port is a `ServerError`."""
    runner = web.AppRunner(
        make_app(synchronizer, options),
        access_log=None,
        shutdown_timeout=SHUTDOWN_S,
        max_line_size=MAX_LINE_BYTES,
        max_field_size=MAX_LINE_BYTES,
    )
    await runner.setup()
    try:
        site = web.TCPSite(runner, options.host, options.port)
        try:
            await site.start()
        except OSError as error:
            raise ServerError(
                f"the status page cannot listen on {options.host}:{options.port}: {error.strerror or error}; "
                "choose another port for the page: --page-port (in the demo --port); 0 picks a free one"
            ) from None
        host, port = runner.addresses[0][:2]
        yield f"http://{f'[{host}]' if ':' in host else host}:{port}/"
    finally:
        await runner.cleanup()


# --- handlers ---------------------------------------------------------------------------------------------


@web.middleware
async def _guard(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        if not _is_ours(request.host, request.app[OPTIONS]):
            name = _without_port(request.host)
            reason = (
                f"host {name!r} is not allowed: open the page by its own address or, behind a proxy, start it with "
                f"--page-name {name}"
            )
            raise web.HTTPForbidden(text=reason + "\n")
        response = await handler(request)
    except UsageError as error:
        response = web.Response(text=f"{error}\n", status=400)
    except web.HTTPException as answer:
        answer.headers.update(_HEADERS)
        raise
    if not response.prepared:
        response.headers.update(_HEADERS)
    return response


def _is_ours(host: str, options: PageOptions) -> bool:
    """Whether the host name is allowed. Binding to all interfaces allows any name."""
    own = {options.host.lower(), f"[{options.host.lower()}]", *(name.lower() for name in options.names)}
    return options.host in {"0.0.0.0", "::"} or _without_port(host).lower() in _LOOPBACK | own


def _without_port(host: str) -> str:
    return re.sub(r":\d*$", "", host)


async def _page(name: str, request: web.Request) -> web.Response:
    """Serve an HTML page, inserting a button for each operator action."""
    text = (_STATIC / name).read_text(encoding="utf-8")
    for place in get_args(Takes):
        text = text.replace(
            f"<!-- actions: {place} -->", "".join(_button(a) for a in ACTIONS if ACTIONS[a].takes == place)
        )
    return web.Response(text=text, content_type="text/html")


def _button(action: Action) -> str:
    title = escape(ACTIONS[action].help.replace("`", ""))
    return f'<button type="button" data-action="{action}" title="{title}">{action.capitalize()}</button>\n'


async def _static(request: web.Request) -> web.Response:
    return _file(request.match_info["file"])


def _file(name: str) -> web.Response:
    files = {file.name: file for file in _STATIC.iterdir()}
    kind = _TYPES.get(PurePath(name).suffix)
    if name not in files or kind is None:
        raise web.HTTPNotFound
    return web.Response(body=files[name].read_bytes(), content_type=kind, charset="utf-8")


async def _status(request: web.Request) -> web.Response:
    return _json(answers.current_status(request.app[SYNCHRONIZER]))


async def _members(request: web.Request) -> web.Response:
    query = request.query
    shown = answers.current_status(request.app[SYNCHRONIZER])
    offset = answers.number(query.get("offset"), "offset", 0)
    limit = answers.number(query.get("limit"), "limit", answers.MEMBERS_SHOWN)
    return _json(answers.select(shown, query.get("q", ""), offset, limit))


async def _member(request: web.Request) -> web.Response:
    synchronizer = request.app[SYNCHRONIZER]
    found = answers.one_member(synchronizer, answers.current_status(synchronizer), request.match_info["name"])
    if found is None:
        raise web.HTTPNotFound(text="no current or recent member has this name\n")
    return _json(found)


async def _history(request: web.Request) -> web.Response:
    return _json(answers.curves(request.app[SYNCHRONIZER]))


async def _jobs(request: web.Request) -> web.Response:
    host = request.app[SYNCHRONIZER].host
    return _json({"jobs": host.jobs() if host is not None else []})


async def _events(request: web.Request) -> web.Response:
    query = request.query
    if "after" in query:
        after = answers.number(query["after"], "after", 0, 2**53)
    else:
        after = None
    limit = answers.number(query.get("limit"), "limit", answers.EVENTS_SHOWN)
    kinds = [kind for kind in query.get("kind", "").split(",") if kind]
    wanted = answers.chooser(kinds, query.get("name", ""), rare=query.get("rare") == "1")
    before = query.get("before", "")
    if before and not _ENTRY.fullmatch(before):
        raise UsageError(f"before = {before!r:.40}: expected the `older` value of a previous response")
    try:
        async with asyncio.timeout(CONTROL_S):
            found = await answers.events(request.app[SYNCHRONIZER], wanted, after, before, max(1, limit))
    except (CommandRefused, *STALL) as error:
        raise web.HTTPServiceUnavailable(text=f"{str(error) or NO_ANSWER}\n") from None
    return _json(found)


async def _description(request: web.Request) -> web.Response:
    described = json.loads((_WEB / "openapi.json").read_bytes())
    described["paths"]["/api/control/{action}"]["parameters"][0]["schema"]["enum"] = list(ACTIONS)
    return _json(described)


async def _health(request: web.Request) -> web.Response:
    found = answers.health(request.app[SYNCHRONIZER])
    return _json(found, status=200 if found["ok"] else 503)


async def _ready(request: web.Request) -> web.Response:
    """Whether this process leads the run: a load balancer in front of several sends pages there."""
    found = answers.health(request.app[SYNCHRONIZER])
    return _json(found, status=200 if found["ok"] and found["leader"] else 503)


async def _metrics(request: web.Request) -> web.Response:
    synchronizer = request.app[SYNCHRONIZER]
    body = synchronizer.metrics.text(answers.current_status(synchronizer))
    return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})


def _json(value: Any, status: int = 200) -> web.Response:
    return web.Response(text=answers.to_json(value), status=status, content_type="application/json")


class _Frames:
    """The serialized status, cached for all pages."""

    def __init__(self, synchronizer: Synchronizer, price_per_hour: float | None) -> None:
        self._synchronizer = synchronizer
        self._price = price_per_hour
        self._made_at = -math.inf
        self._took_s = 0.0
        self._frame = b""

    def newest(self, now: float) -> bytes:
        """Return the status as JSON, rebuilt twice per refresh interval unless that exceeds `MAX_BUSY_SHARE`."""
        if now - self._made_at >= max(REFRESH_S / 2, self._took_s / MAX_BUSY_SHARE):
            began = time.perf_counter()
            self._frame = self.current()
            self._made_at = now
            self._took_s = time.perf_counter() - began
        return self._frame

    def current(self) -> bytes:
        return answers.to_json(answers.for_page(answers.current_status(self._synchronizer), self._price)).encode()


async def _stream(request: web.Request) -> web.StreamResponse:
    """Stream `status` objects, changed member `names` and new `tape` events, resuming by Last-Event-ID.

    A stream that the server ends when it exits gets the last status and the `history`.

    Streams beyond `MAX_HERE` would exhaust a browser's connections, so they end with `again` after one status and
    the page polls. So do those beyond `MAX_STREAMS`, because detecting a dead reader takes minutes. A page
    asks for this with `poll=1` if a proxy holds streams back.
    """
    synchronizer = request.app[SYNCHRONIZER]
    streams = request.app[STREAMS]
    frames = request.app[FRAMES]
    if len(streams) >= MAX_ANSWERED:
        raise web.HTTPServiceUnavailable(text=f"too many open status pages (limit {MAX_ANSWERED})\n")
    task = asyncio.current_task()
    loop = asyncio.get_running_loop()
    assert task is not None
    held = len(streams) < MAX_STREAMS and list(streams.values()).count(request.remote) < MAX_HERE
    held = held and request.query.get("poll") != "1"
    streams[task] = request.remote
    owner = synchronizer.owner
    sent = _resume(synchronizer, request.headers.get("Last-Event-ID", ""))
    names: dict[int, str] = {}
    response = web.StreamResponse(headers={**_HEADERS, **_STREAM_HEADERS})
    try:
        await response.prepare(request)
        await response.write(f"retry: {RETRY_MS}\n".encode())
        while True:
            if owner != synchronizer.owner:  # The next job has begun.
                owner = synchronizer.owner
                sent = 0
            events = answers.latest_events(synchronizer, sent)
            sent = events[-1]["number"] if events else sent
            identity = f"{synchronizer.owner}-{sent}"
            parts = []
            known = _names(synchronizer)
            if known != names:
                names = known
                parts.append(_sse("names", answers.to_json(names).encode(), identity))
            if events:
                parts.append(_sse("tape", answers.to_json(events).encode(), identity))
            parts.append(_sse("status", frames.newest(loop.time()), identity))
            parts += [] if held else [_sse("again", b"{}", identity)]
            async with asyncio.timeout(WRITE_S):
                await response.write(b"".join(parts))
            if not held:
                return response
            await _next_change(synchronizer)
    except asyncio.CancelledError:
        await _send_result(response, synchronizer, frames, f"{synchronizer.owner}-{sent}")
        return response
    except ConnectionResetError:
        return response
    except TimeoutError:
        if request.transport is not None:
            request.transport.abort()
        return response
    finally:
        streams.pop(task, None)


async def _send_result(
    response: web.StreamResponse, synchronizer: Synchronizer, frames: _Frames, identity: str
) -> None:
    """Leave the last status and curves on the page, which keeps showing them after this process has exited."""
    if response.prepared:
        with suppress(ConnectionResetError, TimeoutError):
            async with asyncio.timeout(SHUTDOWN_S / 2):
                await response.write(
                    _sse("status", frames.current(), identity) + _history_event(synchronizer, identity)
                )


def _history_event(synchronizer: Synchronizer, identity: str) -> bytes:
    return _sse("history", answers.to_json(answers.curves(synchronizer)).encode(), identity)


def _names(synchronizer: Synchronizer) -> dict[int, str]:
    if synchronizer.core is not None:
        members = synchronizer.core.state.members
    else:
        members = {}
    return {number: member.name for number, member in members.items()}


def _resume(synchronizer: Synchronizer, last: str) -> int:
    """Return the last event number that a page saw. Numbers restart per synchronizer, so ids name their owner."""
    owner, _, number = last.partition("-")
    known = owner == synchronizer.owner and number.isdecimal() and len(number) < 16
    if not known:
        return 0
    return int(number)


async def _next_change(synchronizer: Synchronizer) -> None:
    await asyncio.sleep(REFRESH_S)
    synchronizer.changed.clear()
    with suppress(TimeoutError):
        async with asyncio.timeout(REFRESH_S):  # ages and countdowns move without an event, too
            await synchronizer.changed.wait()


def _sse(event: str, data: bytes, identity: str) -> bytes:
    return b"event: %s\nid: %s\ndata: %s\n\n" % (event.encode(), identity.encode(), data)


async def _settings(request: web.Request) -> web.Response:
    core = request.app[SYNCHRONIZER].core
    return _json(core.state.spec.mutable() if core is not None else {})


async def _install(request: web.Request) -> web.Response:
    """Return the command that installs a worker for this run. Finding its source may run git."""
    core = request.app[SYNCHRONIZER].core
    return _json({"command": await asyncio.to_thread(install_command, core.state.spec.task)} if core else {})


async def _control(request: web.Request) -> web.Response:
    options = request.app[OPTIONS]
    synchronizer = request.app[SYNCHRONIZER]
    presented = (
        request.headers.get("Authorization", "").removeprefix("Bearer ").strip().encode(errors="surrogateescape")
    )
    token = (options.token or "").encode()  # The page URL-encodes it, because headers allow few characters.
    if not token or not any(hmac.compare_digest(text, token) for text in (presented, unquote_to_bytes(presented))):
        raise web.HTTPUnauthorized(text="needs the run's control token: Authorization: Bearer $(cat DIR/token)\n")
    origin = request.headers.get("Origin")  # set by browsers
    if origin is not None and not _is_ours(urlsplit(origin).netloc, options):
        raise web.HTTPForbidden(text=f"a page of {origin} may not control this run\n")
    named = request.match_info["action"]
    action = next((known for known in ACTIONS if known == named), None)
    if action is None:
        raise web.HTTPNotFound(text=f"actions: {', '.join(ACTIONS)}\n")
    details = await _details(request, action, synchronizer)
    try:
        async with aclosing(connect(synchronizer.url, name="anabranch-page")) as redis, asyncio.timeout(CONTROL_S):
            identity = await send_command(redis, synchronizer.keys, action, by="page", **details)
    except (CommandRefused, *STALL) as error:
        text = str(error) or NO_ANSWER
        raise web.HTTPServiceUnavailable(text=f"{text}; the command was not sent\n") from None
    outcome = await _outcome(synchronizer, identity)
    if outcome is not None and outcome["kind"] in ("refused", "trouble"):
        raise UsageError(outcome["reason"])
    return _json({"ok": True, "action": action, "result": outcome and outcome["reason"]}, status=202)


async def _outcome(synchronizer: Synchronizer, command: str) -> dict[str, Any] | None:
    """Return a command's first event, or None if that takes long or another synchronizer leads."""
    with suppress(TimeoutError):
        async with asyncio.timeout(CONTROL_S):
            while synchronizer.term is not None:
                for event in synchronizer.event_log.recent:
                    if event.get("command") == command:
                        return event
                await asyncio.sleep(OUTCOME_POLL_S)
    return None


async def _details(request: web.Request, action: Action, synchronizer: Synchronizer) -> dict[str, Any]:
    """Key and value of a `set`, or a member's name; `UsageError` if the run would refuse them."""
    takes = ACTIONS[action].takes
    if takes == "nothing":
        return {}
    if takes == "setting":
        example = '{"key": "rounds.quorum", "value": 2}'
    else:
        example = '{"key": "box-1"}'
    try:
        text = await request.json()
        details = {"key": text["key"], **({"value": text["value"]} if takes == "setting" else {})}
    except ValueError, KeyError, TypeError:
        raise UsageError(f"{action}: a body like {example} is expected") from None
    if not isinstance(details["key"], str) or len(details["key"]) > LABEL_LIMIT:
        raise UsageError(f"{action}: a body like {example} is expected")
    if takes == "setting" and synchronizer.core is not None:
        synchronizer.core.state.spec.changed(**details)  # This raises for a wrong key or value.
    return details


async def _end_streams(app: web.Application) -> None:
    streams = app[STREAMS]
    for task in tuple(streams):
        task.cancel()
