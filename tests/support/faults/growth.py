"""What a process, a server and a folder hold, taken again and again: whether any of it grows."""

from __future__ import annotations

import asyncio
import gc
import os
import statistics
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from redis.asyncio import Redis

from anabranch.queue.protocol.keys import Keys
from benchmarks.common.machine import resident_bytes

Medians = dict[str, dict[str, float]]


@dataclass
class Meter:
    """Takes the figures of this process and of a run's server."""

    redis: Redis
    keys: Keys
    samples: list[dict[str, float]] = field(default_factory=list)

    async def take(self, **more: float) -> None:
        gc.collect()
        memory: Any = await self.redis.info("memory")
        keys = [key async for key in self.redis.scan_iter(count=1000)]
        streams = [key async for key in self.redis.scan_iter(count=1000, _type="stream")]
        blobs = sum(b":blob:" in key for key in keys)
        self.samples.append(
            {
                "resident_bytes": resident_bytes(),
                "python_blocks": sys.getallocatedblocks(),
                "descriptors": descriptors(),
                "tasks": len(asyncio.all_tasks()),
                "stream_entries": sum([await self.redis.xlen(stream) for stream in streams]),
                "blob_keys": blobs,
                "other_keys": len(keys) - blobs,
                "state_fields": await self._fields(self.keys.state),
                "ledger_fields": await self._fields(self.keys.ledger),
                "server_bytes": memory["used_memory"],
                **more,
            }
        )

    async def _fields(self, key: str) -> int:
        count: Any = await self.redis.hlen(key)
        return int(count)

    def medians(self) -> Medians:
        """Of the middle and of the last third of the samples: the first is warm-up."""
        third = len(self.samples) // 3
        earlier, later = self.samples[third : 2 * third], self.samples[2 * third :]
        return {
            name: {
                "earlier": statistics.median(sample[name] for sample in earlier),
                "later": statistics.median(sample[name] for sample in later),
            }
            for name in self.samples[0]
        }


def descriptors(pid: int | str = "self") -> int:
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:  # not Linux
        return 0


def folder_bytes(folder: Path) -> int:
    """Files may be renamed or removed meanwhile."""
    total = 0
    for path in folder.rglob("*"):
        try:
            total += path.stat().st_size if path.is_file() else 0
        except FileNotFoundError:
            continue
    return total


def grown(medians: Medians, allowed: Mapping[str, float]) -> list[str]:
    """What grew by more than it may, one line each."""
    return [
        f"{name}: {medians[name]['earlier']:,.0f} -> {medians[name]['later']:,.0f}, allowed is {most:,.0f} more"
        for name, most in allowed.items()
        if medians[name]["later"] - medians[name]["earlier"] > most
    ]
