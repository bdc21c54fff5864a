"""The page falls back to polling behind a proxy that forwards only complete replies."""

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from anabranch.orchestrator.options import PageOptions
from anabranch.orchestrator.web.app import serve_page
from tests.support.browser import launched, opened
from tests.support.harness import bench, make_spec


@pytest.mark.browser
async def test_the_page_stays_current_behind_a_buffering_proxy(run_url, run_name):
    async def forward(request):
        async with http.get(address + request.path_qs[1:]) as answer:
            return web.Response(body=await answer.read(), status=answer.status, content_type=answer.content_type)

    proxy = web.Application()
    proxy.router.add_get("/{path:.*}", forward)
    async with (
        bench(run_url, make_spec(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as address,
        aiohttp.ClientSession() as http,
        TestServer(proxy) as server,
        launched() as browser,
        opened(browser, str(server.make_url("/"))) as shown,
    ):
        await shown.until("#link", "live")
        run.add("latecomer")
        await shown.until("body", "latecomer")
