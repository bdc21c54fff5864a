"""A process that merges for whoever leads a run: it has Θ and momentum of some fragments, and what members sent.

It decides nothing. What it needs and does not have it fetches from the server, so it may come and go at any time.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, TypeVar

from anabranch._util.loops import end_tasks, leaf
from anabranch._version import VERSION
from anabranch.errors import MalformedMessage, PayloadError
from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.global_model import GlobalModel, PartsUnread
from anabranch.orchestrator.model.remote.calls import (
    BEAT_S,
    KEPT,
    SILENT_S,
    UNHEARD_S,
    Call,
    Said,
    call_of,
    claims_of,
    claims_record,
    offer_of,
    packed,
)
from anabranch.orchestrator.model.version import Version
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

T = TypeVar("T")

log = logging.getLogger("anabranch.merger")

BLOCK_MS = 1000
DRAIN_S = 10.0  # for what is being merged when it is to leave


class MergerProcess:
    """Takes part until `ending` is set."""

    def __init__(self, url: RunUrl, name: str | None = None) -> None:
        self.name = f"{name or 'merger'}-{secrets.token_hex(3)}"  # each life is another one
        self._url, self._keys = url, Keys(url.run)
        self._outages = Outages(log)
        self._redis = connect(url, name=f"anabranch-{self.name}"[:64], connections=8)
        self._reading = connect(url, name="anabranch-calls", retries=0)
        self._second: tuple[str, Payloads] | None = None  # by address
        self._term = ""  # of the leader that we follow
        self._model: GlobalModel | None = None
        self._rounds: dict[int, int] = {}  # fragments of what was merged, by round
        self._busy: set[int] = set()  # numbers of calls that are not answered yet
        self._working: set[asyncio.Task[None]] = set()
        self._stack = AsyncExitStack()

    async def run(self, ending: asyncio.Event) -> None:
        """`ServerError` if there is no server that can be used."""
        async with self._stack as stack:
            for redis in (self._redis, self._reading):
                stack.push_async_callback(redis.aclose)
            await check_server(self._redis, self._url, patient=True)
            if not await self._find_run(ending):
                return
            log.info("merger %s takes part in %s", self.name, self._url.run)
            try:
                async with asyncio.TaskGroup() as group:  # whoever cannot do what it is asked must not be there
                    beating = group.create_task(self._beat(), name="say that we are there")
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
                if self._model is not None:
                    self._model.close()

    async def _find_run(self, ending: asyncio.Event) -> bool:
        """Wait until there is one; False if we are to end before."""
        said = False
        while not await self._reach(partial(self._redis.exists, self._keys.spec)):
            if not said:
                there = await self._reach(partial(no_such_run, self._redis, self._url.run))
                log.info("waiting: %s. It begins with `anabranch up` or `orchestrator`; or ?run= is misspelt", there)
                said = True
            with suppress(TimeoutError):
                async with asyncio.timeout(BEAT_S):
                    await ending.wait()
                return False
        return True

    async def _leave(self) -> None:
        """Say that somebody else is to be asked."""
        with suppress(*STALL):
            async with asyncio.timeout(SILENT_S):
                await self._say(Said(self.name, VERSION, -1))
                await self._redis.unlink(self._keys.merger(self.name))

    async def _beat(self) -> None:
        while True:
            await self._reach(self._one_beat)
            await asyncio.sleep(BEAT_S)

    async def _reach(self, action: Callable[[], Awaitable[T]]) -> T:
        return await persist(action, "reach the run", log, outages=self._outages)

    async def _one_beat(self) -> None:
        await self._say(Said(self.name, VERSION, 0, sorted(self._busy)))
        for stream in (self._keys.mergers, self._keys.merger(self.name)):  # the run may be removed meanwhile
            await self._redis.expire(stream, UNHEARD_S)

    async def _say(self, said: Said) -> None:
        entry: Any = packed(said)
        await self._redis.xadd(self._keys.mergers, entry, maxlen=KEPT)

    # --- calls ----------------------------------------------------------------------------------------------

    async def _listen(self, group: asyncio.TaskGroup) -> None:
        reader = StreamReader()
        reader.follow(self._keys.merger(self.name))
        while True:
            read = await persist(
                lambda: reader.read(self._reading, BLOCK_MS), "listen to the leader", log, outages=self._outages
            )
            for entry in read:
                call = call_of(entry.fields)
                if call.term != self._term and await self._is_led(call.term):
                    await self._follow(call.term)
                if call.term == self._term:
                    self._busy.add(call.number)
                    task = group.create_task(self._answer(call), name=f"{call.what} for the leader")
                    self._working.add(task)
                    task.add_done_callback(self._working.discard)

    async def _is_led(self, term: str) -> bool:
        """Whether that is the term of now. Its number does not tell: after a loss of everything they begin again."""
        return await self._reach(partial(self._redis.get, self._keys.epoch)) == term.encode()

    async def _follow(self, term: str) -> None:
        """Another leader: what the last one asked for is nothing any more, but versions may still be the run's."""
        record = None
        with suppress(MalformedMessage):
            record = await persist(
                lambda: read_run(self._redis, self._keys), "read the run", log, outages=self._outages
            )
        if record is None or record.layout is None:  # lost or damaged there: it may come back from us
            self._term = term if self._model is not None else self._term
            return
        await end_tasks(*self._working)  # they use the model that is closed below
        before, self._term = self._model, term
        self._busy.clear()
        self._model = GlobalModel(record.spec, RedisBlobs(self._redis, self._keys), record.layout)
        self._model.description = record.description
        self._model.payloads = self._payloads(record)
        self._model.versions = [Version.stored({}, fragment.exact) for fragment in record.layout.fragments]
        if before is not None:
            if before.layout == record.layout:
                self._model.versions = before.versions
            before.close()

    def _payloads(self, record: RunRecord) -> Payloads | None:
        """Where contributions come by, if that is not the run's server."""
        if not (address := record.payloads):
            return None
        if self._second is None or self._second[0] != address:
            redis = connect(self._url.beside(address), name="anabranch-payloads", connections=4, retries=0)
            self._stack.push_async_callback(redis.aclose)
            there = redis, RedisBlobs(redis, self._keys)
            self._second = address, Payloads(RedisBlobs(self._redis, self._keys), there, self._outages)
        return self._second[1]

    async def _answer(self, call: Call) -> None:
        said = Said(self.name, VERSION, call.number)
        try:
            said = said._replace(answer=await self._do(call))
        except PayloadError as error:
            said = said._replace(answer=str(error), wrong=type(error).__name__)
        if call.number:
            await persist(lambda: self._say(said), "answer the leader", log, outages=self._outages)
        self._busy.discard(call.number)

    async def _do(self, call: Call) -> Any:
        model, about = self._model, call.about
        assert model is not None
        match call.what:
            case "fetch":
                offer = offer_of(about)
                fetched = await self._persist(lambda: model.fetch(offer), "fetch a contribution")
                return [fetched.length, fetched.agreement, fetched.twin]
            case "merge":
                return await self._merge(model, *about)
            case "drop":
                model.drop(*about)
            case "install":
                fragment, round_number, base = about
                if round_number in model.prepared:
                    model.install(fragment, round_number, base)
            case "leave":
                [fragment] = about
                self._let_go(model, fragment)
            case "upload":
                return await self._upload(model, *about)
        return None

    async def _persist(self, action: Callable[[], Awaitable[T]], what: str) -> T:
        """Payloads have a time limit of their own for each chunk."""
        return await persist(action, what, log, timeout_s=None, outages=self._outages)

    async def _merge(
        self, model: GlobalModel, number: int, fragment: int, base: int, parts: list[Any], before: dict[Part, Any]
    ) -> list[Any]:
        """Merge contributions into the version that lies there: where the next one lies, or why there is none."""
        model.versions[fragment] = self._version(model, fragment, claims_of(before))
        offers = tuple((offer_of(offer), weight) for *offer, weight in parts)
        order = Merge("", number, fragment, base, offers)
        try:
            claim, reason = await self._persist(lambda: model.merge(order), "merge")
        except PartsUnread as error:
            return [None, str(error), *error.parts]
        if claim is None:
            return [None, reason]
        self._rounds[number] = fragment
        return [claims_record(model.prepared[number].claims), ""]

    def _version(self, model: GlobalModel, fragment: int, claims: dict[Part, Claim]) -> Version:
        """The one that lies there, with its tensors if we have them. Nobody needs others of this fragment now."""
        ours = [model.versions[fragment], *self._forget(model, fragment)]
        there = (version for version in ours if version.claims.get("theta") == claims["theta"])
        return next(there, None) or Version.stored(claims, model.versions[fragment].exact)

    def _forget(self, model: GlobalModel, fragment: int) -> list[Version]:
        """Let go what was merged of a fragment and not installed."""
        rounds = [number for number, of in self._rounds.items() if of == fragment]
        for number in rounds:
            del self._rounds[number]
        return [model.prepared.pop(number) for number in rounds if number in model.prepared]

    def _let_go(self, model: GlobalModel, fragment: int) -> None:
        """Another one merges this fragment from now on."""
        self._forget(model, fragment)
        model.versions[fragment] = Version.stored({}, model.versions[fragment].exact)
        for key, held in list(model.in_hand.items()):
            if held.offer.message.fragment == fragment:
                del model.in_hand[key]

    async def _upload(self, model: GlobalModel, claims: dict[Part, Any], only: list[Part] | None) -> bool:
        """Upload what the server lost of a version, if we have it."""
        wanted = claims_of(claims)["theta"]
        for version in [*model.versions, *model.prepared.values()]:
            if version.is_here and version.claims.get("theta") == wanted:
                await self._persist(partial(model.upload_again, version, only), "upload again")
                return True
        return False
