"""Notices the uploads that a script repeats while it catches up, and that Anabranch cannot skip.

A late worker that passes through epoch 2 may replace the model of epoch 9 in S3. It repairs that by itself once it
has caught up. If it ends earlier, its mark keeps `launch --on` from reporting a success.
"""

from __future__ import annotations

import re
import sys
from functools import cache
from typing import Any

from anabranch.hook import marks
from anabranch.hook.wrapping import wrap_function

_UPLOADERS = re.compile(
    r"""(^|[\s/'"])(aws|gsutil|gcloud|az|azcopy|rclone|s3cmd|s5cmd|scp|sftp|rsync|curl|hf|huggingface-cli|push)[\s'"]"""
)
#: The classes of the requests of those libraries that do not send through `http.client`. s3fs and gcsfs use aiohttp.
_REQUESTS = {"aiohttp": "ClientRequest", "httpx": "Request", "httpx2": "Request"}
_is_watching = [False]


def begin() -> None:
    """The script passes through a pause that the job has left."""
    _add_audit_hook()
    for library in _REQUESTS.keys() & sys.modules.keys():
        _watch_requests(library)
    _is_watching[0] = True


def end() -> None:
    """The script has caught up, so its latest uploads are the job's."""
    _is_watching[0] = False
    marks.set_own(marks.REPEATED_UPLOAD, is_set=False)


@cache
def _add_audit_hook() -> None:
    """It cannot be removed, so only a worker that has fallen behind gets it."""
    sys.addaudithook(_audit)


@cache
def _watch_requests(library: str) -> None:
    def make(original: Any, request: Any, *args: Any, **named: Any) -> None:
        original(request, *args, **named)
        _audit("http.client.send", (request, f"{request.method} {request.url.path}".encode()))

    wrap_function(getattr(sys.modules[library], _REQUESTS[library]), "__init__", make)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if _is_watching[0] and _is_upload(event, arguments):
        marks.set_own(marks.REPEATED_UPLOAD, is_set=True)


def _is_upload(event: str, arguments: tuple[Any, ...]) -> bool:
    """boto3, requests and the clients of Google and Azure all send through `http.client`."""
    if event == "http.client.send":
        data = arguments[1]
        return isinstance(data, bytes) and data.startswith((b"PUT ", b"POST /upload/"))
    if event == "subprocess.Popen":
        return _UPLOADERS.search(str(arguments[1])) is not None
    return event == "os.system" and _UPLOADERS.search(str(arguments[0])) is not None
