"""Forwards requests for a published status page, if they carry its key.

A proxied request looks local, so neither its source address nor its Host header counts for anything.
"""

from __future__ import annotations

import hashlib
import hmac
from contextlib import suppress
from urllib.parse import unquote

import aiohttp
from aiohttp import web

from anabranch.queue.tunnel.pending import Pending

_FORWARDED = ("Authorization", "Content-Type", "Last-Event-ID")
_HOP_BY_HOP = frozenset({"connection", "keep-alive", "transfer-encoding"})


def page_key(token: str) -> str:
    """Derive the read-only key from the control token, which cannot be recovered from it."""
    return hmac.new(token.encode(), b"status page", hashlib.sha256).hexdigest()[:32]


class PageProxy:
    def __init__(self, session: aiohttp.ClientSession, port: int, token: str, pending: Pending) -> None:
        self._session = session
        self._port = port
        self._pending = pending
        self._token = token
        self._key = page_key(token)
        self._cookie = f"anabranch-{page_key(self._key)[:8]}"  # Runs on one host share their cookies.

    async def forward(self, request: web.Request) -> web.StreamResponse:
        if not self._has_key(request):
            raise web.HTTPUnauthorized(text="this page needs its key: open the link that `anabranch up` printed\n")
        self._pending.release(request.protocol)
        url = f"http://127.0.0.1:{self._port}/{request.rel_url.raw_path_qs.lstrip('/')}"
        headers = {name: request.headers[name] for name in _FORWARDED if name in request.headers}
        try:
            answer = await self._session.request(
                request.method, url, headers=headers, data=await request.read() or None, allow_redirects=False
            )
        except aiohttp.ClientError:
            raise web.HTTPBadGateway(text="the synchronizer does not answer\n") from None
        async with answer:
            return await self._relay(request, answer)

    def _has_key(self, request: web.Request) -> bool:
        bearer = request.headers.get("Authorization", "").removeprefix("Bearer ")
        offered = (request.query.get("key", ""), request.cookies.get(self._cookie, ""), bearer, unquote(bearer))
        return any(
            hmac.compare_digest(text.encode(errors="replace"), secret.encode())
            for text in offered
            for secret in (self._key, self._token)
        )

    async def _relay(self, request: web.Request, answer: aiohttp.ClientResponse) -> web.StreamResponse:
        headers = {name: value for name, value in answer.headers.items() if name.lower() not in _HOP_BY_HOP}
        response = web.StreamResponse(status=answer.status, headers=headers)
        if "key" in request.query:
            secure = request.headers.get("X-Forwarded-Proto") == "https"
            response.set_cookie(self._cookie, self._key, httponly=True, samesite="Lax", secure=secure)
        with suppress(OSError, aiohttp.ClientError):  # Either side may end an event stream.
            await response.prepare(request)
            async for data in answer.content.iter_any():
                await response.write(data)
        return response
