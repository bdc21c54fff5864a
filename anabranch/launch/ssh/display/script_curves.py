"""Reads the scalars of the TensorBoard files that the mirror has brought home, for the status page."""

from __future__ import annotations

import asyncio
import os
import re
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import islice
from pathlib import Path, PurePosixPath

from anabranch.launch.ssh.display import event_files
from anabranch.queue.protocol.host import CURVE_POINTS, CURVES_ANNOUNCED, ScriptCurve, ScriptCurves

READ_INTERVAL_S = 5.0
MAX_EVENTS = 20_000  # of one file at a time, since the launcher cannot exit while a thread reads

_RESULTS = re.compile(r"acc|val(?!ue)|test|metric|reward", re.IGNORECASE)
_TIMINGS = re.compile(r"time|per_sec|throughput|speed", re.IGNORECASE)


def _rank(tag: str) -> tuple[bool, ...]:
    """Return a key that sorts the losses first, then other results, and the timings last."""
    return "loss" not in tag.lower(), bool(_TIMINGS.search(tag)), not _RESULTS.search(tag)


class _ThinnedCurve:
    """A downsampled curve of a metric, which keeps evenly spaced points and the newest."""

    def __init__(self) -> None:
        self._kept: list[tuple[int, float]] = []
        self._newest: list[tuple[int, float]] = []
        self._count = 0
        self._stride = 1

    def add(self, step: int, value: float) -> None:
        self._newest = [(step, float(f"{value:.6g}"))]
        if self._count % self._stride == 0:
            self._kept += self._newest
        self._count += 1
        if len(self._kept) >= CURVE_POINTS:
            self._kept = self._kept[::2]
            self._stride *= 2

    def points(self) -> list[tuple[int, float]]:
        """A script that has resumed repeats some steps, of which the later value counts."""
        return sorted(dict(self._kept + self._newest).items())


class CurveReader:
    """Reads the scalars of growing TensorBoard files. As in TensorBoard, those of a folder continue each other.

    Attributes:
        curves: The result of the latest `read`.
    """

    def __init__(self, root: Path, notify: Callable[[str], None]) -> None:
        self.curves = ScriptCurves()
        self._root = root
        self._notify = notify
        self._lock = threading.Lock()  # The thread of a cancelled `follow` may still be reading.
        self._offsets: dict[str, int] = {}
        self._unreadable: set[str] = set()
        self._by_tag_and_folder = defaultdict[tuple[str, str], _ThinnedCurve](_ThinnedCurve)

    async def follow(self, script_files: Callable[[], list[str]]) -> None:
        """Read the event files at intervals, until cancelled."""
        while True:
            await asyncio.sleep(READ_INTERVAL_S)
            await asyncio.to_thread(self.read, script_files())

    def read(self, script_files: Iterable[str]) -> None:
        """Update `curves` with what is new in the event files among these."""
        with self._lock:
            self._read(script_files)

    def _read(self, script_files: Iterable[str]) -> None:
        names = {name for name in script_files if ".tfevents." in os.path.basename(name)}
        for name in sorted(names - self._unreadable):
            try:
                self._read_file(name)
            except FileNotFoundError:  # It has not arrived yet.
                continue
            except Exception as error:  # Neither a damaged file nor a mismatched protobuf may end the job.
                self._unreadable.add(name)
                self._notify(f"the status page shows no further curves from {name}: {error}")
        self.curves = self._summary()

    def _read_file(self, name: str) -> None:
        folder = str(PurePosixPath(name).parent)
        with (self._root / name).open("rb") as file:
            file.seek(self._offsets.get(name, 0))
            for record in islice(event_files.complete_records(file), MAX_EVENTS):
                self._offsets[name] = file.tell()
                for tag, step, value in event_files.scalars(record):
                    self._by_tag_and_folder[tag, folder].add(step, value)

    def _summary(self) -> ScriptCurves:
        points = {key: curve.points() for key, curve in self._by_tag_and_folder.items()}
        drawable = [key for key in points if len(points[key]) > 1]
        drawable.sort(key=lambda key: (_rank(key[0]), key))
        shown = [
            ScriptCurve(tag=tag, folder=folder, points=points[tag, folder])
            for tag, folder in drawable[:CURVES_ANNOUNCED]
        ]
        return ScriptCurves(shown=shown, omitted=len(drawable) - len(shown))
