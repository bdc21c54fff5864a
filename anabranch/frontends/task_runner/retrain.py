"""Repeats all workers' training in one process, from their traces and the run's archive.

Each contribution must match bit for bit. Since `orchestrator/replay/archive.py` recomputes versions from
contributions, this reproduces the whole run. It requires a CPU and the same torch build, instruction set and thread
count.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import numpy as np

from anabranch._util.recordings import UNNAMED_RELEASE, ReplayResult, needs_release
from anabranch._version import VERSION
from anabranch.errors import UsageError
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.run import build, train_step
from anabranch.merge.codecs import Codec, decode
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.data.trace import SUFFIX, read_trace
from anabranch.workers.member.updates.outgoing import EncodedDelta, work_of
from anabranch.workers.member.versions.adoption import adoption_of
from anabranch.workers.model.optimizer_copies import adopter_for
from anabranch.workers.model.optimizer_state import reset_non_finite
from anabranch.workers.model.tensors import buffers_of, layout_of, trainable
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.tasks.base import SharedTask

Versions = Mapping[bytes, tuple[str, bytes | memoryview]]
"""The codec and bytes of each broadcast version, by digest."""

Sent = Mapping[tuple[int, int, bytes | int], tuple[int, bytes | memoryview]]
"""Tokens and payload of merged contributions, by (incarnation, fragment, base digest or pushed update number)."""


@dataclass
class Retrained(ReplayResult):
    """The result of repeating a run's training, with the count of contributions that have the same bits."""

    workers: int = 0
    steps: int = 0
    contributions: int = 0

    @property
    def done(self) -> str:
        return f"{self.contributions:,} contributions out of {self.steps:,} steps of {self.workers} workers"


def retrain(
    folder: Path,
    versions: Versions,
    sent: Sent,
    on_worker: Callable[[str, Retrained], None] = lambda name, so_far: None,
    *,
    copies_buffers: bool = False,
) -> Retrained:
    """Replay each trace in `folder` until a contribution differs. Raises `UsageError` if inputs are missing."""
    total = Retrained()
    for path in sorted(folder.glob(f"*{SUFFIX}")):
        total.workers += 1
        again = _Replay(path, versions, sent, total, copies_buffers)
        again.go()
        on_worker(again.name, total)
        if total.difference is not None:
            return total
    if not total.workers:
        raise UsageError(f"no training trace in {folder}: `anabranch worker --diary {folder}` writes them")
    return total


@dataclass
class _Replay:
    """Repeats one worker's training from its trace, and compares its updates with the recorded ones."""

    path: Path
    versions: Versions
    sent: Sent
    total: Retrained
    copies_buffers: bool
    name: str = ""
    encoded: dict[int, dict[int, EncodedDelta]] = field(default_factory=dict)  # by fragment and tokens, of its base
    pushes: dict[int, list[EncodedDelta]] = field(default_factory=dict)  # by fragment, while in the parameters
    incarnation: int = 0

    def go(self) -> None:
        """Repeat the trace's entries in order, up to the first contribution that differs."""
        frames = read_trace(self.path)
        _, about = next(frames)
        release = about.get("release", UNNAMED_RELEASE)
        if release != VERSION:
            raise UsageError(needs_release(self.path, release))
        self.name = about["name"]
        spec = parse_spec(about["spec"])
        same = {"device": "cpu", "threads": about.get("threads")}  # the thread count affects rounding in sums
        self._prepare(spec, MemberOptions(task=about["task"], task_options=about["options"], **same))
        own = self.task.batches(spec.seed, self.name)
        if isinstance(self.task, SharedTask):
            shared = self.task.dataset()
        else:
            shared = None
        batch: Any = None
        for what, *details in frames:
            match what:
                case "life":
                    [self.incarnation] = details
                case "seeded":
                    own = self.task.batches(details[0], self.name)
                case "took":
                    epoch, indices = details
                    assert shared is not None
                    batch = shared.batch(np.asarray(indices, np.int64), epoch)
                case "step":
                    train_step(self.task, self.model, self.optimizer, next(own) if batch is None else batch, *details)
                    batch = None
                    self.total.steps = self.total.steps + 1
                case "adopted":
                    self._adopt(*details)
                case "recovered":
                    for index in details[0]:
                        self.store.recover(index)
                        self.pushes.pop(index, None)
                    reset_non_finite(self.optimizer, self.copies)
                case "copied":
                    self._copy(*details)
                case "parcel":
                    self._push(*details)
            if self.total.difference is not None:
                return

    def _prepare(self, spec: RunSpec, options: MemberOptions) -> None:
        self.task, self.model, _ = build(spec, options)
        self.optimizer = self.task.build_optimizer(self.model)
        buffers = buffers_of(self.model, spec.merge, copies=self.copies_buffers)
        self.layout = layout_of(spec, self.model, buffers)
        adopter = adopter_for(dict(trainable(self.model)), self.optimizer, None)
        self.copies = adopter.copies.keys
        self.store = TorchStore(self.model, self.layout, buffers, adopter=adopter)
        self.adoption = adoption_of(spec.workers)
        self.codec = spec.workers.codec
        self.model.train()

    def _adopt(self, index: int, digest: bytes, kept: bool, tokens: int) -> None:
        if digest not in self.versions:
            raise UsageError(
                f"{self.path.name}: it adopted a version of fragment {index} that the archive does not have: "
                "it must be large enough (--archive-mb) and enabled from the start of the run"
            )
        codec, data = self.versions[digest]
        fragment = self.layout.fragments[index]
        theta = decode(cast("Codec", codec), data, fragment.size, fragment.exact)
        encoded = self.encoded.pop(index, {}).get(tokens)
        sent = work_of(self.pushes.pop(index, []))
        if kept:
            self.adoption.carry(self.store, index, theta, encoded.as_sent() if encoded is not None else sent, 1.0)
        else:
            self.store.load(index, theta)

    def _copy(self, index: int, base: bytes, tokens: int) -> None:
        encoded = EncodedDelta(self.codec, self.store.delta(index), self.layout.fragments[index].exact)
        self.encoded.setdefault(index, {})[tokens] = encoded
        self._compare(index, base, tokens, encoded)

    def _push(self, index: int, number: int, tokens: int, whole: int) -> None:
        if whole:
            self.store.pushing(index)
        delta = self.store.delta(index)
        sent = self.pushes.setdefault(index, [])
        earlier = work_of(sent)
        if earlier is not None:
            delta[: delta.size - whole] -= earlier[: delta.size - whole]
        sent.append(EncodedDelta(self.codec, delta, self.layout.fragments[index].exact))
        self._compare(index, number, tokens, sent[-1])

    def _compare(self, index: int, which: bytes | int, tokens: int, encoded: EncodedDelta) -> None:
        merged, payload = self.sent.get((self.incarnation, index, which), (0, b""))
        if merged != tokens:
            return  # not sent, or not merged
        self.total.contributions += 1
        # The archive has a pushed update's buffers, and all copied ones, as the synchronizer restated them.
        fragment = self.layout.fragments[index]
        restated = encoded.exact if isinstance(which, int) else fragment.size - fragment.copied.start
        end = -4 * restated or None
        if bytes(encoded.data())[:end] != bytes(payload)[:end]:
            self.total.difference = (
                f"{self.name}, incarnation {self.incarnation}: after {self.total.steps} steps its contribution to "
                f"fragment {index} differs from the one it sent"
            )
