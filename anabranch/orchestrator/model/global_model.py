"""The global model as the synchronizer holds it: Θ and momentum per fragment, and contributions in hand.

Numbers only: fetching, verifying, merging and uploading. What to do with them is the core's business. Everything
heavy runs in threads.
"""

from __future__ import annotations

import asyncio
import os
import re
import secrets
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple, cast

from numpy.typing import NDArray

from anabranch._util.faults import fail_at
from anabranch._util.loops import end_tasks, off_loop
from anabranch.errors import (
    BlobMissing,
    CheckpointError,
    LayoutMismatch,
    MalformedMessage,
    PayloadError,
    SpecError,
    UnusablePayload,
)
from anabranch.merge.agreement import Course
from anabranch.merge.codecs import decode, encoded_bytes
from anabranch.merge.fragments import Fragment, Layout
from anabranch.merge.merger import inspect, length
from anabranch.merge.names import Kind
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.version_parts import LACK, Part, complete, join, stored_parts
from anabranch.model import Float32, flatten, layout_for, merger_for
from anabranch.orchestrator.core.events import Fetched, Offer, Unread
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.orchestrator.model.duplicates import Duplicates
from anabranch.orchestrator.model.version import Version
from anabranch.orchestrator.replay.archive import Archive
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.spec import COUNTER, RunSpec, is_running

ABSURD_NORM = 1e30  # no training produces it; a few of them would leave float32's range
LAYOUT_LIMIT_BYTES = 64 * 1024 * 1024


class Verified(NamedTuple):
    """A contribution as it is merged."""

    offer: Offer
    delta: Float32 | None = None  # [size]; None: another process has it
    norms: tuple[float, ...] = ()  # of its tensors
    data: bytes | memoryview = b""  # as it came, if it is archived
    sample: Float32 | None = None  # of `Course`


class Newborn(NamedTuple):
    """Version 0 of a model."""

    layout: Layout
    versions: list[Version]
    description: Mapping[str, Any]  # what an export needs besides tensors; empty: nobody said


class PartsUnread(Exception):
    """A merge that was not made, because payloads of some contributions cannot be read any more."""

    def __init__(self, reason: str, parts: Iterable[Unread]) -> None:
        super().__init__(reason)
        self.parts = tuple(parts)


Upload = Callable[[Version], Awaitable[Version]]


@dataclass
class GlobalModel:
    """The model of one run. `layout` is None before version 0."""

    spec: RunSpec
    blobs: RedisBlobs
    layout: Layout | None = None
    versions: list[Version] = field(default_factory=list)
    newborn: Newborn | None = None  # version 0, uploaded, not committed
    in_hand: dict[tuple[str, bytes], Verified] = field(default_factory=dict)  # by sender and entry
    prepared: dict[int, Version] = field(default_factory=dict)  # by round: merged, uploaded, not committed
    payloads: Payloads | None = None  # of contributions, where they have a server of their own
    archive: Archive | None = None
    description: Mapping[str, Any] = field(default_factory=dict)  # of `Newborn`
    being_read: Counter[str] = field(default_factory=Counter)  # ids of payloads that `reading` needs

    def __post_init__(self) -> None:
        self._courses: dict[int, Course] = {}
        self._duplicates: defaultdict[int, Duplicates] = defaultdict(Duplicates)  # by fragment
        self._seed = secrets.randbits(64)  # members cannot know what is compared
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="merge")
        self._parts = ThreadPoolExecutor(os.cpu_count(), thread_name_prefix="part of a merge")

    @property
    def trouble(self) -> Finding | None:
        """What is wrong with who merges; nothing if that is this process."""
        return None

    def close(self) -> None:
        """Let the tensors go. Objects of a term refer to each other, so Python may keep them for long."""
        for pool in (self._threads, self._parts):
            pool.shutdown(wait=False, cancel_futures=True)
        self.versions, self.newborn = [], None
        self.in_hand.clear()
        self.prepared.clear()

    # --- contributions ------------------------------------------------------------------------------------

    async def fetch(self, offer: Offer) -> Fetched:
        """Fetch and verify one contribution; raises a `PayloadError` that says what is wrong with it."""
        assert self.layout is not None
        fragment, claim = self.layout.fragments[offer.message.fragment], offer.message.claim
        codec = self.spec.workers.codec
        if claim.codec != codec:
            raise UnusablePayload(f"codec {claim.codec!r}, the run uses {codec!r} (workers.codec)")
        exact = fragment.exact
        expected = encoded_bytes(codec, fragment.size, exact)
        if claim.bytes != expected:
            raise UnusablePayload(
                f"wrong shape: {claim.bytes} bytes, fragment {fragment.index} has {expected} "
                f"({fragment.size} parameters of {codec})"
            )
        data = await (self.payloads or self.blobs).get(claim, expected)
        fail_at("after fetch")

        def verify() -> Verified:
            flat = decode(codec, data, fragment.size, exact)
            norms = inspect(fragment, flat, max_norm=self.spec.limits.max_delta_norm or ABSURD_NORM)
            sample = self._course(fragment).sample(flat)
            return Verified(offer, flat, norms, data if self.archive is not None else b"", sample)

        verified = await asyncio.get_running_loop().run_in_executor(self._threads, verify)
        self.in_hand[offer.sender, offer.entry] = verified
        agreement = self._course(fragment).agreement(offer.sender, verified.sample)
        whole = length(fragment, verified.norms)
        twin = self._duplicates[fragment.index].twin(offer.sender)
        return Fetched(offer.message.incarnation, offer.sender, offer.entry, whole, agreement, twin)

    def _course(self, fragment: Fragment) -> Course:
        if (course := self._courses.get(fragment.index)) is None:  # two threads may make one: they are alike
            course = self._courses.setdefault(fragment.index, Course(fragment, self._seed))
        return course

    def drop(self, sender: str, entry: bytes) -> None:
        self.in_hand.pop((sender, entry), None)

    # --- merging ------------------------------------------------------------------------------------------

    async def merge(self, order: Merge) -> tuple[messages.Claim | None, str]:
        """Merge, take the outer step and upload; the new version's claim, or None and why there is none. Raises
        `PartsUnread`."""
        assert self.layout is not None
        fragment = self.layout.fragments[order.fragment]
        before = list(self.versions)
        old = before[order.fragment] = await self.bring(order.fragment, before[order.fragment])
        parts = await self._have_all([offer for offer, _ in order.parts])
        weights = [weight for _, weight in order.parts]
        bounded = [offer.message.parcel > 0 for offer, _ in order.parts]

        merger = merger_for(self.spec, self.description)
        advance = partial(
            next_version,
            merger,
            fragment,
            VersionData(old.theta, old.momentum, old.given),
            [part.delta for part in parts if part.delta is not None],
            weights,
            broadcast=self.spec.workers.broadcast,
            norms=[part.norms for part in parts],
            bounded=bounded,
            map_blocks=self._parts.map,
        )
        result = await asyncio.get_running_loop().run_in_executor(self._threads, advance)
        if isinstance(result, str):
            return None, result
        fail_at("after merge")
        new = Version(result.theta, result.momentum, exact=fragment.exact, given=result.given)
        self.prepared[order.round] = await self.upload(new, result.difference)
        if self.archive is not None:
            data = [part.data for part in parts]
            write = partial(self.archive.merged, self.spec, self.layout, merger.rules)
            await off_loop(sum(map(len, data)), write, order, data, before, new)
        self._course(fragment).merged(
            [(part.offer.sender, part.sample, weight) for part, weight in zip(parts, weights, strict=True)]
        )
        self._duplicates[fragment.index].merged((part.offer.sender, part.sample) for part in parts)
        return new.theta_claim, ""

    async def _have_all(self, offers: Iterable[Offer]) -> list[Verified]:
        parts, unread, reason = list[Verified](), list[Unread](), ""
        for offer in offers:
            try:
                parts.append(await self._have(offer))
            except PayloadError as error:
                unread.append(Unread(offer.sender, offer.entry, gone=isinstance(error, BlobMissing)))
                reason = reason or str(error)
        if unread:
            raise PartsUnread(reason, unread)
        return parts

    async def _have(self, offer: Offer) -> Verified:
        """A contribution that was fetched, by whichever process."""
        held = self.in_hand.get((offer.sender, offer.entry))
        if held is None or held.delta is None:
            await GlobalModel.fetch(self, offer)
        return self.in_hand[offer.sender, offer.entry]

    async def upload(self, version: Version, difference: memoryview | None = None) -> Version:
        """Upload a version. Its blobs expire unless a commit keeps them. Members get every bit of its last `exact`
        elements (buffers)."""
        ttl_s, stored = self.spec.limits.blob_ttl_s, list[messages.Claim]()
        parts = await self._payloads(version)
        if difference is not None:
            parts["difference"] = "int4", difference

        async def put(what: Part, codec: str, data: memoryview) -> None:
            version.claims[what] = await self.blobs.put(SYNCHRONIZER, data, codec, ttl_s)
            stored.append(version.claims[what])

        async with self.blobs.keeping(stored, ttl_s):  # one is hashed while another is on its way
            tasks = [asyncio.create_task(put(what, *part), name=f"upload {what}") for what, part in parts.items()]
            try:
                await asyncio.gather(*tasks)
            finally:
                await end_tasks(*tasks)
        return version

    async def upload_all(self, versions: Iterable[Version], upload: Upload | None = None) -> list[Version]:
        """Upload a whole model. On a slow network that takes longer than a payload lives, so what is there already is
        kept meanwhile. `upload`: `self.upload` with the caller's patience."""
        uploaded, stored = list[Version](), list[messages.Claim]()
        async with self.blobs.keeping(stored, self.spec.limits.blob_ttl_s):
            for version in versions:
                uploaded.append(await (upload or self.upload)(version))
                stored += uploaded[-1].claims.values()
        return uploaded

    async def upload_again(self, version: Version, only: Collection[Part] | None = None) -> None:
        """Upload a version whose chunks expired during an outage, as a commit found. Members then fetch it whole.
        `only`: these parts; the others keep the time to live that they have."""
        for what, (_, data) in (await self._payloads(version)).items():
            if only is not None and what not in only:
                continue
            await self.blobs.put_again(version.claims[what], data, self.spec.limits.blob_ttl_s)

    async def _payloads(self, version: Version) -> dict[Part, tuple[str, memoryview]]:
        """Codec and bytes of everything that is kept of a version."""
        halved = self.spec.workers.broadcast != "fp32"
        cut = partial(stored_parts, halved=halved, given=version.given, map_blocks=self._parts.map)
        return await off_loop(version.theta.nbytes, cut, version.theta, version.momentum, version.exact)

    def matching(self, digests: Sequence[bytes]) -> list[Version] | None:
        """The versions with these digests, one per fragment, among them those that are not committed yet; None if one
        is not here."""
        known = {v.theta_claim.digest: v for v in [*self.prepared.values(), *self.versions]}
        found = [known.get(digest) for digest in digests]
        return None if None in found else [version for version in found if version is not None]

    def install(self, fragment: int, round_number: int, base: int) -> None:
        """A commit is stored: its version becomes the current one, and contributions on the version before are
        dropped."""
        self.versions[fragment] = self.prepared.pop(round_number)
        for key, held in list(self.in_hand.items()):
            if held.offer.message.parcel:
                continue  # it belongs to no version
            if held.offer.message.fragment == fragment and held.offer.message.base <= base:
                del self.in_hand[key]

    def install_newborn(self) -> None:
        """The birth is stored."""
        assert self.newborn is not None
        self.layout, self.versions, self.description = self.newborn
        self.newborn = None

    # --- birth and loading --------------------------------------------------------------------------------

    async def take_init(self, offer: messages.Init) -> Newborn:
        """Fetch and verify version 0 as a worker sent it, and upload it under our own name."""
        wire = messages.unpack(bytes(await self.blobs.get(offer.layout, LAYOUT_LIMIT_BYTES)))
        layout = Layout.from_wire(wire)
        expected = layout_for(
            self.spec,
            [(t.name, t.shape) for t in layout.tensors],
            {t.name: t.kind for t in layout.tensors if t.is_buffer},
        )
        if expected.hash != layout.hash:
            raise LayoutMismatch(expected.first_difference(layout) or "its tensors are in another order")
        claims = messages.read_claims(
            bytes(await self.blobs.get(offer.fragments, LAYOUT_LIMIT_BYTES)), "initial fragments"
        )
        if len(claims) != len(layout.fragments):
            raise MalformedMessage(f"{len(claims)} fragments sent, {len(layout.fragments)} expected")
        flats = []
        for fragment, claim in zip(layout.fragments, claims, strict=True):
            flats.append(await self._download(claim, fragment.size))
            await asyncio.to_thread(inspect, fragment, flats[-1], max_norm=ABSURD_NORM)
        fragments = zip(layout.fragments, flats, strict=True)
        versions = await self.upload_all(Version(flat, None, exact=fragment.exact) for fragment, flat in fragments)
        return Newborn(layout, versions, await self._read_description(offer.description))

    async def _read_description(self, claim: messages.Claim | None) -> dict[str, Any]:
        described = messages.unpack(bytes(await self.blobs.get(claim, messages.DESCRIPTION_LIMIT))) if claim else {}
        if not isinstance(described, dict):
            raise MalformedMessage("the model's description is no map")
        return described

    async def take_file(self, path: Path) -> Newborn:
        """Version 0 from a safetensors file (`--init`)."""
        tensors = await asyncio.to_thread(_read_safetensors, path)
        buffers = {name: self._kind_in_file(name, array) for name, array in tensors.items()}
        travel = {name: array.shape for name, array in tensors.items() if buffers[name] != "stays"}
        kinds = {name: cast("Kind", kind) for name, kind in buffers.items() if kind is not None}
        layout = layout_for(self.spec, list(travel.items()), kinds)
        versions = list[Version]()
        for fragment in layout.fragments:
            flat = await asyncio.to_thread(flatten, [tensors[t.name] for t in fragment.tensors])
            await asyncio.to_thread(inspect, fragment, flat, max_norm=ABSURD_NORM)
            versions.append(Version(flat, None, exact=fragment.exact))
        return Newborn(layout, await self.upload_all(versions), {})

    def _kind_in_file(self, name: str, array: NDArray[Any]) -> Kind | Literal["stays"] | None:
        """None: a parameter. A file does not say which of its tensors are buffers: types do, and the names of running
        statistics."""
        counts = array.dtype.kind in "iu" or name.endswith(COUNTER)
        buffer = counts or is_running(name)
        if array.dtype.kind == "b" or (buffer and not self.spec.merge.carries(name, whole=True)):
            return "stays"
        return ("counter" if counts else "statistic") if buffer else None

    async def load(self, layout: Layout, claims: Sequence[dict[Part, messages.Claim]]) -> None:
        """Fetch what `state` names; `BlobMissing` or `BlobCorrupt` if the server lost or changed it."""
        self.versions = [
            await self._load(fragment, of) for fragment, of in zip(layout.fragments, claims, strict=True)
        ]
        self.layout = layout

    async def bring(self, fragment: int, version: Version) -> Version:
        """A version of this fragment with its tensors."""
        assert self.layout is not None
        return version if version.is_here else await self._load(self.layout.fragments[fragment], version.claims)

    def reading(self, versions: Sequence[Version]) -> AbstractAsyncContextManager[None]:
        """What is stored of these versions stays from this call to the end of the block, though newer ones take their
        place meanwhile."""
        claims = [claim for version in versions if not version.is_here for claim in version.claims.values()]
        self.being_read.update(claim.id for claim in claims)

        @asynccontextmanager
        async def block() -> AsyncIterator[None]:
            try:
                async with self.blobs.keeping(claims, self.spec.limits.superseded_ttl_s):
                    yield
            finally:
                self.being_read -= Counter(claim.id for claim in claims)  # none is left of those that nobody reads

        return block()

    async def _load(self, fragment: Fragment, of: dict[Part, messages.Claim]) -> Version:
        """Fetch everything that is stored of a version."""
        given = None
        if "rest" in of:
            limit = encoded_bytes("fp32", fragment.size)
            members, rest = await self.blobs.get(of["theta"], limit), await self.blobs.get(of["rest"], limit)
            given = members if of["rest"].codec == LACK else None
            put_together = join if given is None else complete
            theta = await asyncio.to_thread(put_together, members, rest, fragment.size, fragment.exact)
        else:
            theta = await self._download(of["theta"], fragment.size)
        momentum = await self._download(of["momentum"], fragment.size) if "momentum" in of else None
        return Version(theta, momentum, of, fragment.exact, given)

    async def _download(self, claim: messages.Claim, size: int) -> Float32:
        """One fragment's Θ or momentum, [size]."""
        return decode("fp32", await self.blobs.get(claim, encoded_bytes("fp32", size)), size)


def _read_safetensors(path: Path) -> dict[str, NDArray[Any]]:
    from safetensors import SafetensorError, safe_open
    from safetensors.numpy import load_file

    try:
        with safe_open(path, framework="np") as file:
            types = {name: file.get_slice(name).get_dtype() for name in file.keys()}  # noqa: SIM118 (no mapping)
        for name, kind in types.items():
            if not re.fullmatch(r"BF16|F16|F32|F64|[IU]\d+|BOOL", kind):  # of few bits, or complex
                raise CheckpointError(f"--init {path}: tensor {name!r} is {kind}: write it as F32, BF16 or F16")
        tensors: dict[str, NDArray[Any]] = load_file(path)
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"--init {path}: not a readable safetensors file: {error}") from None
    if not tensors:
        raise SpecError(f"--init {path}: holds no tensor")
    return tensors
