"""The archive (`--archive-mb`): every contribution that was merged, so that Θ can be computed again.

`anabranch replay merges RUN` recomputes it and reports the first version whose bits differ. Frames of a segment:

    [RUN, spec, layout, {release, matrix rule, embeddings}]    the first frame
    [BASE, fragment, Θ, momentum, claims, weights]   where the last merge did not lead to it; momentum None: zeros;
        weights: the workers' copy, if differences led there
    [MERGED, fragment, round, base, codec, parts, claims, options]
        parts: [sender, incarnation, tokens, digest of the base, weight, payload] of each, and its push number
        claims: [part, digest, bytes of a chunk] of each uploaded part
        options: the arguments `last`, `averaged`, `share` and `plain` of `next_version`

A merge is archived before its commit, so a leader killed in between leaves an uncommitted merge.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgpack

from anabranch._util.recordings import (
    AGAIN_S,
    UNNAMED_RELEASE,
    ReplayResult,
    Segments,
    read_frames,
    replayable,
    segments,
)
from anabranch._version import VERSION
from anabranch.errors import UsageError
from anabranch.merge.average import MergeRules
from anabranch.merge.codecs import decode, encode
from anabranch.merge.fragments import Fragment, Layout
from anabranch.merge.merger import Merger
from anabranch.merge.names import Codec
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.version_parts import Part, stored_parts
from anabranch.model import Float32, merger_for
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.spec import RunSpec, parse_spec

if TYPE_CHECKING:
    from anabranch.orchestrator.core.instructions import Merge
    from anabranch.orchestrator.model.version import Version

FOLDER = "archive"
RUN, BASE, MERGED = range(3)
_LEVEL = 0  # Deltas do not compress.

Payload = bytes | memoryview


class Archive(Segments):
    """The on-disk log of every merged contribution, from which the global weights can be recomputed."""

    def __init__(self, directory: Path, limit_bytes: int) -> None:
        super().__init__(directory / FOLDER, limit_bytes, _LEVEL)
        self._again_at = 0.0
        self._reached: dict[int, list[list[Any]]] = {}  # by fragment: claims of the version that a replay has here
        self._lock = threading.Lock()  # fragments are merged at the same time

    def merged(
        self,
        spec: RunSpec,
        layout: Layout,
        rules: MergeRules,
        order: Merge,
        payloads: Sequence[Payload],
        versions: Sequence[Version],
        new: Version,
    ) -> None:
        """Archive a merge, blocking on disk I/O. `payloads` match `order.parts`; `versions` precede the merge."""
        with self._lock:
            if not self.open and time.monotonic() < self._again_at:
                return
            begins = not self.open or self.full
            if begins:
                merging = {"release": VERSION, "matrix": rules.matrix, "embeddings": sorted(rules.embeddings)}
                self.start(msgpack.packb([RUN, spec.model_dump(mode="json"), layout.to_wire(), merging]))
                self._reached = {}
                for fragment, version in enumerate(versions):  # members may hold one that is never merged again
                    self._begin_with(fragment, version)
            self._begin_with(order.fragment, versions[order.fragment])
            parts = [
                [
                    offer.sender,
                    message.incarnation,
                    message.tokens,
                    message.base_digest,
                    weight,
                    payload,
                    message.push_number,
                ]
                for (offer, weight), payload in zip(order.parts, payloads, strict=True)
                for message in [offer.message]
            ]
            frame = [MERGED, order.fragment, order.round, order.base, spec.workers.codec, parts, _claims(new)]
            options = {name: getattr(order, name) for name in ("last", "averaged", "share", "plain", "orthogonal")}
            self.add(msgpack.packb([*frame, options]))
            self.flush()
            self._reached[order.fragment] = _claims(new)
            if not self.open:
                self._again_at = time.monotonic() + AGAIN_S
                if begins:  # a segment without a merge must not push out those that have some
                    self.remove_last()

    def _begin_with(self, fragment: int, version: Version) -> None:
        if self._reached.get(fragment) != (claims := _claims(version)):
            if version.momentum is None:
                momentum = None
            else:
                momentum = encode("fp32", version.momentum)
            theta = encode("fp32", version.theta)
            self.add(msgpack.packb([BASE, fragment, theta, momentum, claims, version.worker_weights]))
            self._reached[fragment] = claims


def _claims(version: Version) -> list[list[Any]]:
    """List a version's parts in a fixed order, so that the list identifies the version."""
    return [[part, claim.digest, claim.chunk_bytes] for part, claim in sorted(version.claims.items())]


# --- replay ---------------------------------------------------------------------------------------------------


@dataclass
class Index:
    """An index of a run's archive for replay: each fragment's last weights, and what workers received and sent."""

    thetas: dict[int, Float32] = field(default_factory=dict)
    worker_weights: dict[bytes, tuple[str, Payload]] = field(default_factory=dict)
    sent: dict[tuple[int, int, bytes | int], tuple[int, Payload]] = field(default_factory=dict)
    copies_buffers: bool = False

    def note(self, fragment: int, parts: list[list[Any]]) -> None:
        for part in parts:
            _, incarnation, tokens, base, _, payload, push = part
            self.sent[incarnation, fragment, push or base] = tokens, payload


@dataclass
class Remerged(ReplayResult):
    """The result of recomputing a run's archived merges."""

    segments: int = 0
    merges: int = 0
    contributions: int = 0

    @property
    def done(self) -> str:
        return f"{self.merges:,} merges of {self.contributions:,} contributions"


def replay_merges(
    run: Path, on_segment: Callable[[Path, Remerged], None] = lambda path, so_far: None, index: Index | None = None
) -> Remerged:
    """Recompute archived versions up to the first difference, filling `index`. Raise `UsageError` without any."""
    total = Remerged()
    for path in replayable(_segments(run), _release_of):
        _replay_segment(path, total, index)
        total.segments += 1
        on_segment(path, total)
        if total.difference is not None:
            total.difference = f"{path.name}: {total.difference}"
            break
    if not total.merges and total.difference is None:
        raise UsageError(f"{run / FOLDER} contains no readable merge, so nothing was compared")
    return total


def recorded(run: Path) -> Iterator[dict[str, Any]]:
    """Yield the archived merges as plain values, without their tensors. Any release may have written them."""
    for path in _segments(run):
        for frame in read_frames(path):
            if frame[0] == MERGED:
                _, fragment, round_, base, _, parts, *_ = frame
                updates = [{"sender": part[0], "tokens": part[2], "weight": part[4]} for part in parts]
                yield {"round": round_, "fragment": fragment, "version": base + 1, "updates": updates}


def _segments(run: Path) -> list[Path]:
    paths = segments(run / FOLDER)
    if not paths:
        raise UsageError(f"{run} has no archive: `anabranch synchronizer` and `up` keep one with --archive-mb")
    return paths


def _release_of(first_frame: list[Any]) -> str:
    if first_frame[0] != RUN:  # The replay reports this damage.
        return VERSION
    merging = first_frame[-1]
    return str(merging.get("release", UNNAMED_RELEASE)) if isinstance(merging, dict) else UNNAMED_RELEASE


def _replay_segment(path: Path, total: Remerged, index: Index | None) -> None:
    frames = read_frames(path)
    first = next(frames, None)
    if first is None:  # Its leader died while creating it, or a live run removed it.
        return
    if first[0] != RUN:
        total.difference = "it does not begin with the run's definition"
        return
    spec = parse_spec(first[1])
    layout = Layout.from_wire(first[2])
    if index is not None:
        index.copies_buffers = bool(layout.copied_names)
    merger = _merger(spec, first[3])
    broadcast = spec.workers.broadcast
    reached: dict[int, VersionData] = {}  # by fragment
    for frame in frames:
        fragment = layout.fragments[frame[1]]
        if frame[0] == BASE:
            _, _, flat, flat_momentum, claims, held = frame
            theta = decode("fp32", flat, fragment.size)
            if flat_momentum is None:
                momentum = None
            else:
                momentum = decode("fp32", flat_momentum, fragment.size)
            new = VersionData(theta, momentum, None if held is None else memoryview(held))
            where = f"the base version of fragment {fragment.index}"
        else:
            _, _, round_, base, _, parts, claims, _ = frame
            old = reached[fragment.index]
            made = _merge_again(merger, fragment, old, frame, broadcast)
            where = f"round {round_}, fragment {fragment.index}, version {base + 1}"
            if isinstance(made, str):
                total.difference = f"{where}: {made}"
                return
            new = made
        there = stored_parts(
            new.theta, new.momentum, fragment.exact, halved=broadcast != "fp32", worker_weights=new.worker_weights
        )
        if new.difference is not None:
            there["difference"] = "int4", new.difference
        part = _differing(there, claims)
        if part is not None:
            total.difference = f"{where}: {part} differs from the uploaded version"
            return
        reached[fragment.index] = new
        if index is not None:
            index.thetas[fragment.index] = new.theta
            index.worker_weights[next(digest for part, digest, _ in claims if part == "theta")] = there["theta"]
        if frame[0] == MERGED:
            total.merges = total.merges + 1
            total.contributions = total.contributions + len(parts)
            if index is not None:
                index.note(fragment.index, parts)


def _merge_again(
    merger: Merger, fragment: Fragment, old: VersionData, frame: list[Any], broadcast: str
) -> VersionData | str:
    _, _, _, _, codec, parts, _, options = frame
    deltas = [decode(cast("Codec", codec), part[5], fragment.size, fragment.exact) for part in parts]
    weights = [part[4] for part in parts]
    return next_version(
        merger,
        fragment,
        old,
        deltas,
        weights,
        broadcast=broadcast,
        bounded=[part[6] > 0 for part in parts],
        **options,
    )


def _merger(spec: RunSpec, merging: dict[str, Any]) -> Merger:
    """Return the run's merger. The first frame has what the model's description has added to the settings."""
    merger = merger_for(spec)
    rules = replace(merger.rules, matrix=merging["matrix"], embeddings=frozenset(merging["embeddings"]))
    return replace(merger, rules=rules)


def _differing(there: dict[Part, tuple[str, memoryview]], claims: list[list[Any]]) -> str | None:
    """Name the first part whose digest differs, checking Θ first."""
    claimed = {part: (digest, chunk_bytes) for part, digest, chunk_bytes in claims}
    if claimed.keys() | {"difference"} != there.keys() | {"difference"}:  # A base frame has no difference.
        return "the set of stored parts"
    for part, (codec, data) in there.items():
        digest, chunk_bytes = claimed.get(part, (None, None))
        if digest is not None and make_claim(SYNCHRONIZER, data, codec, most_bytes=chunk_bytes).digest != digest:
            return {"theta": "Θ", "rest": "Θ's lower half", "momentum": "the momentum"}.get(part, f"the {part}")
    return None
