"""Polls a cloud's metadata service for preemption notices, only when enabled by `--spot` or `watch`.

A notice leaves about 30 seconds (Azure, Google) or two minutes (Amazon).
"""

from __future__ import annotations

import json
import logging
import threading
import urllib.request
from collections.abc import Callable, Mapping
from http.client import HTTPException
from urllib.error import HTTPError

from anabranch.errors import UsageError

log = logging.getLogger("anabranch.worker")

ASK_EVERY_S = 2.0
ANSWER_S = 2.0
AZURE_FIRST_ANSWER_S = 150.0

_AZURE_EVENTS = "/metadata/scheduledevents?api-version=2020-07-01"
_AZURE_NAME = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"
_AZURE_HEADERS = {"Metadata": "true"}

#: Bypass proxies, which would return their own machine's metadata.
_open = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def _get(address: str, headers: Mapping[str, str], method: str = "GET", timeout_s: float = ANSWER_S) -> str:
    """Return the response body, or "" for a 404."""
    request = urllib.request.Request(address, headers=dict(headers), method=method)
    try:
        with _open(request, timeout=timeout_s) as answer:
            return str(answer.read(1 << 20).decode())
    except HTTPError as error:
        error.close()
        if error.code == 404:
            return ""
        raise


def _amazon(address: str) -> str | None:
    token = _get(f"{address}/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT")
    reply = _get(f"{address}/latest/meta-data/spot/instance-action", {"X-aws-ec2-metadata-token": token})
    if not reply:
        return None
    return f"{json.loads(reply)['action']} at {json.loads(reply)['time']}"


def _azure(address: str) -> str | None:
    """Filter by `Resources`, because events of other machines in the scale set are listed too."""
    reply = json.loads(_get(address + _AZURE_EVENTS, _AZURE_HEADERS) or "{}")
    ending = [event for event in reply.get("Events", []) if event["EventType"] in ("Preempt", "Terminate")]
    if not ending:
        return None
    own = _get(address + _AZURE_NAME, _AZURE_HEADERS)
    mine = (event for event in ending if own in event["Resources"])
    return next((f"{event['EventType']} at {event['NotBefore'] or 'once'}" for event in mine), None)


def _enable_azure_events(address: str) -> None:
    """Make the first request for events, which starts that service and may take two minutes."""
    _get(address + _AZURE_NAME, _AZURE_HEADERS)  # This one fails quickly outside Azure.
    _get(address + _AZURE_EVENTS, _AZURE_HEADERS, timeout_s=AZURE_FIRST_ANSWER_S)


def _google(address: str) -> str | None:
    reply = _get(f"{address}/computeMetadata/v1/instance/preempted", {"Metadata-Flavor": "Google"})
    if reply.strip() == "TRUE":
        return "preempted"
    return None


CLOUDS: dict[str, tuple[str, Callable[[str], str | None]]] = {
    "aws": ("http://169.254.169.254", _amazon),
    "azure": ("http://169.254.169.254", _azure),
    "gcp": ("http://metadata.google.internal", _google),
}
"""Each cloud's metadata address, and a function that returns the preemption reason or None."""


def parse_cloud(text: str) -> tuple[str, str]:
    """Parse CLOUD or CLOUD=ADDRESS into a name and an address."""
    name, _, address = text.partition("=")
    if name not in CLOUDS:
        raise UsageError(
            f"--spot {text!r}: expected one of {', '.join(CLOUDS)}; or CLOUD=http://… for another address"
        )
    return name, address.rstrip("/") or CLOUDS[name][0]


def watch(cloud: str, tell: Callable[[str], object]) -> threading.Event:
    """Poll for a spot preemption notice in a background thread.

    Args:
        cloud: `aws`, `azure` or `gcp`. Append `=http://...` to override the address of the metadata service.
        tell: Called once, in that thread, with the reason. Pass `session.notice.give` to leave gracefully.

    Returns:
        An event that stops the polling when set.

    Raises:
        UsageError: The cloud is unknown.
    """
    name, address = parse_cloud(cloud)
    over = threading.Event()
    threading.Thread(target=_watch, args=(name, address, tell, over), name="anabranch spot", daemon=True).start()
    return over


def _watch(name: str, address: str, tell: Callable[[str], object], over: threading.Event) -> None:
    reachable = True
    enabled = name != "azure"
    while not over.wait(ASK_EVERY_S):
        try:
            if not enabled:
                _enable_azure_events(address)
                enabled = True
            reason = CLOUDS[name][1](address)
        except (OSError, HTTPException, ValueError, KeyError, TypeError) as error:
            if reachable:
                log.warning(
                    "--spot %s: %s does not respond (%s), so preemption notices will be missed. Check that this "
                    "machine is in that cloud and can access its metadata service",
                    name,
                    address,
                    error,
                )
            reachable = False
        else:
            if reason is not None:
                tell(f"{name} is preempting this machine ({reason})")
                return
            if not reachable:
                log.info("--spot %s: %s is responding again", name, address)
            reachable = True
