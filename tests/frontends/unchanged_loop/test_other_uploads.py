"""A script that uploads while it catches up leaves a mark, until it has caught up."""

import asyncio
import http.client
import os
import socket
import subprocess

import aiohttp
import httpx2
import pytest
from yarl import URL

from anabranch.hook import marks
from anabranch.hook.options import VARIABLE, LaunchOptions
from anabranch.hook.trackers import other_uploads

pytestmark = pytest.mark.processes


def request(method):
    connection = http.client.HTTPConnection("bucket")
    connection.sock, server = socket.socketpair()
    with connection.sock, server:
        connection.request(method, "/model.pt", b"weights")


async def request_asynchronously(method, path):
    aiohttp.ClientRequest(method, URL(f"http://bucket{path}"), loop=asyncio.get_running_loop())


ACTIONS = {
    "s3fs": (lambda: asyncio.run(request_asynchronously("PUT", "/model.pt")), True),
    "gcsfs": (lambda: asyncio.run(request_asynchronously("POST", "/upload/storage/v1/b/models/o")), True),
    "httpx": (lambda: httpx2.Request("PUT", "http://bucket/model.pt"), True),
    "a log through httpx": (lambda: httpx2.Request("POST", "http://tracker/metrics"), False),
    "a PUT": (lambda: request("PUT"), True),
    "a download": (lambda: request("GET"), False),
    "a program": (lambda: subprocess.run(["true", "aws", "s3", "cp"], check=True), True),
    "a shell": (lambda: os.system("true git push"), True),
    "another program": (lambda: subprocess.run(["true", "nvidia-smi"], check=True), False),
}


@pytest.mark.parametrize(("action", "is_upload"), ACTIONS.values(), ids=ACTIONS)
def test_only_an_upload_while_catching_up_counts(tmp_path, monkeypatch, action, is_upload):
    monkeypatch.setenv(VARIABLE, LaunchOptions("", own_folder=str(tmp_path)).environment("")[VARIABLE])
    other_uploads.begin()
    action()
    left = marks.read(str(tmp_path))
    other_uploads.end()
    action()
    assert left == ({marks.REPEATED_UPLOAD} if is_upload else set())
    assert not marks.read(str(tmp_path))
