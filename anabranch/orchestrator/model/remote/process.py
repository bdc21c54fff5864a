"""A merger process, which holds and merges some fragments for the current leader.

It makes no decisions and fetches missing data from the server, so it can join or leave at any time.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial

from anabranch._util.loops import end_tasks, leaf
from anabranch._version import VERSION
from anabranch.errors import MalformedMessage, PayloadError
from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.backend import LocalBackend, PartsUnread
from anabranch.orchestrator.model.remote import protocol
from anabranch.orchestrator.model.remote.protocol import BEAT_S, FIELD, KEPT, SILENT_S, STREAM_TTL_S
from anabranch.orchestrator.model.version import ModelVersions, Version
from anabranch.queue.client.connection import connect
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.retries import STALL, Outages, persist
from anabranch.queue.client.streams import StreamReader
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import Claim
from anabranch.queue.protocol.records import RunRecord, no_such_run, read_run

log = logging.getLogger("anabranch.merger")

BLOCK_MS = 1000
DRAIN_S = 10.0  # time to finish merges at shutdown


class RequestHandler:
    """Executes one leader's requests in a merger process, and caches the versions that it has merged."""

    def __init__(self, backend: LocalBackend, model: ModelVersions) -> None:
        self.backend = backend
        self.model = model
        self._prepared: defaultdict[int, dict[int, Version]] = defaultdict(dict)  # by fragment and round

    async def handle(self, request: protocol.Request) -> object:
        """Execute a request and return its result. It is safe to retry after a connection error."""
        layout, versions, _ = self.model
        match request:
            case protocol.FetchRequest(sender, entry, message):
                fetched = await self.backend.fetch(layout.fragments[message.fragment], Offer(sender, entry, message))
                return fetched.length, fetched.agreement, fetched.twin
            case protocol.MergeRequest():
                return await self._merge(request)
            case protocol.DropRequest(sender, entry):
                self.backend.drop(sender, entry)
            case protocol.InstallRequest(fragment, round_number, base) if round_number in self._prepared[fragment]:
                versions[fragment] = self._prepared[fragment].pop(round_number)
                self.backend.committed(fragment, round_number, base)
            case protocol.ReleaseRequest(fragment):
                self._rebase(fragment, Version.stored({}, versions[fragment].exact))
                self.backend.drop_where(lambda offer: offer.message.fragment == fragment)
            case protocol.UploadRequest(claims, only):
                version = self._cached(claims)
                if version is not None:
                    await self.backend.upload_again(version, only)
                return version is not None
        return None

    async def _merge(self, request: protocol.MergeRequest) -> protocol.MergeResult:
        number, fragment, base, parts, before, last, averaged, share, plain, orthogonal = request
        self._rebase(fragment, self._cached(before) or Version.stored(before, self.model.versions[fragment].exact))
        offers = tuple((Offer(sender, entry, message), weight) for sender, entry, message, weight in parts)
        order = Merge("", number, fragment, base, offers, last, averaged, share, plain, orthogonal)
        try:
            new = await self.backend.merge(self.model, order)
        except PartsUnread as error:
            return protocol.MergeResult(None, str(error), error.parts)
        if isinstance(new, str):
            return protocol.MergeResult(None, new)
        self._prepared[fragment][number] = new
        return protocol.MergeResult(new.claims)

    def _cached(self, claims: dict[Part, Claim]) -> Version | None:
        known = [*self.model.versions, *(v for rounds in self._prepared.values() for v in rounds.values())]
        return next((v for v in known if v.is_here and v.claims.get("theta") == claims["theta"]), None)

    def _rebase(self, fragment: int, version: Version) -> None:
        """Keep only this version of the fragment."""
        self.model.versions[fragment] = version
        self._prepared[fragment].clear()


class MergerProcess:
    def __init__(self, url: RunUrl, name: str | None = None) -> None:
        self.name = f"{name or 'merger'}-{secrets.token_hex(3)}"  # unique per process
        self._url = url
        self._keys = Keys(url.run)
        self._outages = Outages(log)
        self._redis = connect(url, name=f"anabranch-{self.name}"[:64], connections=8)
        self._reading = connect(url, name="anabranch-calls", retries=0)
        self._second: tuple[str, Payloads] | None = None  # by address
        self._term = ""  # the current leader's fencing token
        self._handler: RequestHandler | None = None
        self._busy: set[int] = set()  # numbers of calls that are not answered yet
        self._working: set[asyncio.Task[None]] = set()
        self._stack = AsyncExitStack()

    async def run(self, ending: asyncio.Event) -> None:
        """Serve until `ending` is set. Raise `ServerError` if the server is unusable."""
        async with self._stack as stack:
            for redis in (self._redis, self._reading):
                stack.push_async_callback(redis.aclose)
            await check_server(self._redis, self._url, patient=True)
            if not await self._find_run(ending):
                return
            log.info("merger %s joined run %s", self.name, self._url.run)
            try:
                async with asyncio.TaskGroup() as group:  # A failed request must also stop the heartbeats.
                    beating = group.create_task(self._beat(), name="send heartbeats")
                    listening = group.create_task(self._listen(group), name="listen to the leader")
                    await ending.wait()
                    await end_tasks(listening)
                    if self._working:
                        await asyncio.wait(self._working, timeout=DRAIN_S)
                    await end_tasks(beating, *self._working)
                    await self._leave()
            except BaseExceptionGroup as group:
                raise leaf(group) from group
            finally:
                if self._handler is not None:
                    self._handler.backend.close()

    async def _find_run(self, ending: asyncio.Event) -> bool:
        """Wait for the run to exist. Return False if `ending` is set first."""
        logged = False
        while not await self._reach(partial(self._redis.exists, self._keys.spec)):
            if not logged:
                there = await self._reach(partial(no_such_run, self._redis, self._url.run))
                log.info(
                    "waiting: %s. Start it with `anabranch up` or `synchronizer`, or check the spelling of ?run=",
                    there,
                )
                logged = True
            with suppress(TimeoutError):
                async with asyncio.timeout(BEAT_S):
                    await ending.wait()
                return False
        return True

    async def _leave(self) -> None:
        with suppress(*STALL):
            async with asyncio.timeout(SILENT_S):
                await self._send(protocol.Leaving())
                await self._redis.unlink(self._keys.merger(self.name))

    async def _beat(self) -> None:
        while True:
            await self._reach(self._one_beat)
            await asyncio.sleep(BEAT_S)

    async def _reach[T](self, action: Callable[[], Awaitable[T]]) -> T:
        return await persist(action, "reach the run", log, outages=self._outages)

    async def _one_beat(self) -> None:
        await self._send(protocol.Heartbeat(sorted(self._busy)))
        for stream in (self._keys.mergers, self._keys.merger(self.name)):  # the run may be removed meanwhile
            await self._redis.expire(stream, STREAM_TTL_S)

    async def _send(self, report: protocol.Report) -> None:
        data = protocol.encode_report(self.name, VERSION, report)
        await self._redis.xadd(self._keys.mergers, {FIELD: data}, maxlen=KEPT)

    async def _listen(self, group: asyncio.TaskGroup) -> None:
        reader = StreamReader()
        reader.follow(self._keys.merger(self.name))
        while True:
            read = await persist(
                lambda: reader.read(self._reading, BLOCK_MS), "listen to the leader", log, outages=self._outages
            )
            for entry in read:
                term, number, request = protocol.decode_request(entry.fields)
                if term != self._term and await self._is_led(term):
                    await self._follow(term)
                if term == self._term:
                    self._busy.add(number)
                    task = group.create_task(self._answer(number, request), name=type(request).__name__)
                    self._working.add(task)
                    task.add_done_callback(self._working.discard)

    async def _is_led(self, term: str) -> bool:
        """Whether the term is current. Epochs cannot be compared, because they restart after total data loss."""
        return await self._reach(partial(self._redis.get, self._keys.epoch)) == term.encode()

    async def _follow(self, term: str) -> None:
        """Switch to a new leader: cancel the old requests, but keep versions that may still be current."""
        record = None
        with suppress(MalformedMessage):
            record = await persist(
                lambda: read_run(self._redis, self._keys), "read the run", log, outages=self._outages
            )
        if record is None or record.layout is None:  # The leader may need our copy to restore the run.
            self._term = term if self._handler is not None else self._term
            return
        await end_tasks(*self._working)  # they use the model that is closed below
        self._term = term
        self._busy.clear()
        versions = [Version.stored({}, fragment.exact) for fragment in record.layout.fragments]
        if self._handler is not None:
            if self._handler.model.layout == record.layout:
                versions = self._handler.model.versions
            self._handler.backend.close()
        backend = LocalBackend(record.spec, RedisBlobs(self._redis, self._keys))
        backend.payloads = self._payloads(record)
        self._handler = RequestHandler(backend, ModelVersions(record.layout, versions, record.description))

    def _payloads(self, record: RunRecord) -> Payloads | None:
        """Return the store for contributions, if they use a separate server."""
        address = record.payloads
        if not address:
            return None
        if self._second is None or self._second[0] != address:
            redis = connect(self._url.beside(address), name="anabranch-payloads", connections=4, retries=0)
            self._stack.push_async_callback(redis.aclose)
            there = redis, RedisBlobs(redis, self._keys)
            self._second = address, Payloads(RedisBlobs(self._redis, self._keys), there, self._outages)
        return self._second[1]

    async def _answer(self, number: int, request: protocol.Request) -> None:
        assert self._handler is not None
        handle = partial(self._handler.handle, request)
        try:  # There is no overall timeout, because each payload chunk has its own.
            result = await persist(handle, "transfer a payload", log, timeout_s=None, outages=self._outages)
            reply = protocol.Reply(number, result)
        except PayloadError as error:
            reply = protocol.Reply(number, str(error), type(error).__name__)
        if number:
            await persist(lambda: self._send(reply), "answer the leader", log, outages=self._outages)
        self._busy.discard(number)
