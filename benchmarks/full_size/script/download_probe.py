"""Reports each payload that a worker downloads, of which Anabranch keeps no record. It changes no behavior."""

from __future__ import annotations

import importlib
import os
from pathlib import Path
from typing import Any

from benchmarks.full_size.script.reports import report


def install(folder: Path) -> None:
    """Do nothing unless the script was launched."""
    if "ANABRANCH_LAUNCH" not in os.environ:
        return
    blobs = importlib.import_module("anabranch.queue.payloads.blobs").RedisBlobs
    get = blobs.get

    async def reporting_get(self: object, claim: Any, *arguments: Any, **named: Any) -> Any:
        report(folder, "download", codec=claim.codec, bytes=claim.bytes, digest=claim.digest.hex())
        return await get(self, claim, *arguments, **named)

    blobs.get = reporting_get
