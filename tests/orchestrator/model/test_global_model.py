"""The global model: what it takes, what it lets go of, and what it finds again."""

from __future__ import annotations

import weakref
from contextlib import aclosing, asynccontextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from anabranch.errors import BlobMissing, LayoutMismatch, MalformedMessage, MemberRefused, UnusablePayload
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.model import layout_for, merger_for
from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.backend import PartsUnread, Verified, gains_from_threads
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.model.initial import _kind_in_file
from anabranch.orchestrator.model.version import Version
from anabranch.queue.client.connection import connect
from anabranch.queue.client.scripts import chunk_keys
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads import blobs
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.keys import Keys
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from tests.support.blobs import Blobs
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until

SPEC = make_spec("run")


def version(value: float) -> Version:
    theta = np.full(3, value, np.float32)
    return Version(theta, None, {"theta": make_claim("_", theta.data.cast("B"), "fp32")})


def global_model() -> GlobalModel:
    nowhere: Any = None
    made = GlobalModel(SPEC, nowhere, layout_for(SPEC, [("a", (3,)), ("b", (3,))]), [version(0), version(1)])
    made.prepared[7] = version(2)
    return made


def test_a_commit_lets_go_of_what_was_based_on_the_version_before() -> None:
    made = global_model()
    offers = ((b"1-0", 0, 3, 0), (b"2-0", 0, 2, 0), (b"3-0", 0, 4, 0), (b"4-0", 1, 3, 0), (b"5-0", 0, 2, 1))
    for entry, fragment, base, push in offers:
        offer = Offer("w", entry, SimpleNamespace(fragment=fragment, base=base, push_number=push))
        made.local.buffered["w", entry] = Verified(offer, np.zeros(3, np.float32), (0.0,))
    merged = made.prepared[7]
    made.install(0, 7, 3)
    assert made.versions[0] is merged
    assert not made.prepared
    assert {entry for _, entry in made.local.buffered} == {b"3-0", b"4-0", b"5-0"}, "a push is of no version"


async def test_a_merge_names_the_contributions_that_it_could_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    errors = {b"2-0": BlobMissing("it ran out"), b"3-0": UnusablePayload("nan")}
    made, said = global_model(), cast("Any", SimpleNamespace(push=0))
    offers = [Offer("w", entry, said) for entry in (b"1-0", *errors)]
    made.local.buffered["w", b"1-0"] = Verified(offers[0], np.zeros(3, np.float32), (0.0,))

    async def fetch(fragment: Any, offer: Offer) -> None:
        raise errors[offer.entry]

    monkeypatch.setattr(made.local, "fetch", fetch)
    with pytest.raises(PartsUnread, match="it ran out") as raised:
        await made.merge(Merge("", 8, 0, 0, tuple((offer, 1.0) for offer in offers)))
    assert raised.value.parts == (("w", b"2-0", True), ("w", b"3-0", False))


def test_a_term_that_is_over_holds_no_tensors() -> None:
    """Python keeps its objects until it looks for cycles, which may be days: once for each restart of the server."""
    made = global_model()
    offer: Any = SimpleNamespace()
    made.local.buffered["w", b"1-0"] = Verified(offer, np.zeros(3, np.float32), (0.0,))
    tensors = [weakref.ref(version.theta) for version in [*made.versions, *made.prepared.values()]]
    tensors.append(weakref.ref(made.local.buffered["w", b"1-0"].delta))
    assert all(tensor() is not None for tensor in tensors)
    made.close()
    assert [tensor() for tensor in tensors] == [None] * 4


async def test_of_a_model_that_takes_long_to_upload_the_first_payloads_are_kept(
    run_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs, "_REFRESHES", 1000)
    async with aclosing(connect(RunUrl.parse(run_url), name="test")) as redis:
        keys = Keys(RunUrl.parse(run_url).run)
        made = GlobalModel(SPEC, blobs.RedisBlobs(redis, keys))
        uploaded: list[Version] = []

        async def upload(version: Version) -> Version:
            for claim in [claim for version in uploaded for claim in version.claims.values()]:
                [key] = chunk_keys(keys, claim)
                await redis.pexpire(key, 5_000)
                await wait_until(partial(lives_longer, key), "it is refreshed")
            uploaded.append(await made.upload(version))
            return uploaded[-1]

        async def lives_longer(key: str) -> bool:
            return bool(await redis.pttl(key) > 5_000)

        assert await made.upload_all([Version(np.ones(3, np.float32), None) for _ in range(3)], upload) == uploaded
        assert len(uploaded) == 3


def test_a_version_that_is_merged_and_not_yet_stored_is_found() -> None:
    made = global_model()
    old, other, new = *made.versions, made.prepared[7]
    digests = [new.theta_claim.digest, other.theta_claim.digest]
    assert made.matching(digests) == [new, other]
    assert made.matching([old.theta_claim.digest, other.theta_claim.digest]) == [old, other]
    assert made.matching([bytes(32), other.theta_claim.digest]) is None


async def test_of_a_version_0_that_cannot_be_used_another_worker_is_asked(run_url, run_name, monkeypatch):
    take, offers = GlobalModel.take_init, []

    async def refuse_the_first(self, offer):
        offers.append(offer.incarnation)
        if len(offers) == 1:
            raise MalformedMessage("its tensors are missing")
        return await take(self, offer)

    monkeypatch.setattr(GlobalModel, "take_init", refuse_the_first)
    async with bench(run_url, make_spec(run_name)) as run:
        with pytest.raises(MemberRefused, match="its tensors are missing"):
            await SyntheticWorker(run.url, "a").run()
        run.add("b", Pace(step_s=0.005))
        await run.reach(1)
        assert len(offers) == 2


async def test_a_version_0_whose_layout_is_not_the_runs_is_refused(run_url, run_name):
    """A worker under another definition cut its model into other fragments."""
    async with bench(run_url, make_spec(run_name)) as run:
        run.add("w", Pace(step_s=0.005))
        await run.reach(1)
        model = run.synchronizer.term.global_model
        spec = make_spec(run_name, rounds={"fragments": 1})
        other = layout_for(spec, [(t.name, t.shape) for f in model.layout.fragments for t in f.tensors])
        layout = await model.blobs.put("w", memoryview(messages.pack(other.to_wire())), "msgpack", 60.0)
        with pytest.raises(LayoutMismatch):
            await model.take_init(messages.Init(incarnation=1, layout=layout, fragments=layout))


async def test_version_0_is_taken_whole_or_not_at_all():
    blobs, layout, ones = Blobs(), layout_for(SPEC, [("a", (3,)), ("b", (3,))]), np.ones(3, np.float32)
    made = GlobalModel(SPEC, blobs)

    async def put(value):
        return await blobs.put("w", memoryview(messages.pack(value)), "msgpack", 60.0)

    async def take(*flats, described=None):
        claims = [(await blobs.put("w", flat.data, "fp32", 60.0)).model_dump() for flat in flats]
        description = await put(described) if described is not None else None
        offer = {"layout": await put(layout.to_wire()), "fragments": await put(claims), "description": description}
        return await made.take_init(messages.Init(incarnation=1, **offer))

    born = await take(ones, 2 * ones, described={"config": 7})
    assert [version.theta.tolist() for version in born.versions] == [[1.0] * 3, [2.0] * 3]
    assert (born.layout, born.description) == (layout, {"config": 7})
    assert (await take(ones, ones)).description == {}
    with pytest.raises(MalformedMessage, match="1 fragments sent, 2 expected"):
        await take(ones)
    with pytest.raises(MalformedMessage, match="the model's description is not a map"):
        await take(ones, ones, described=[7])
    with pytest.raises(UnusablePayload, match="non-finite"):
        await take(ones, np.nan * ones)
    made.close()


async def test_what_is_there_of_a_version_is_kept_while_the_rest_is_uploaded() -> None:
    kept = []

    @asynccontextmanager
    async def keeping(claims, ttl_s):
        yield
        kept.extend(claims)

    made = global_model()
    blobs = Blobs()
    made.store.blobs = SimpleNamespace(put=blobs.put, keeping=keeping)
    uploaded = await made.upload(Version(np.zeros(3, np.float32), np.ones(3, np.float32)))
    assert len(kept) > 1
    assert {claim.id for claim in kept} == {claim.id for claim in uploaded.claims.values()}
    made.close()


async def test_nothing_is_remembered_of_what_was_read() -> None:
    """A run has checkpoints for months."""
    made = global_model()
    made.store.blobs = cast(Any, SimpleNamespace(keeping=lambda claims, ttl_s: nullcontext()))
    elsewhere = Version.stored(version(0).claims, 0)
    async with made.store.reading([elsewhere]), made.store.reading([elsewhere]):
        assert made.store.being_read[elsewhere.theta_claim.id] == 2
    assert not made.store.being_read


LAYOUT = layout_for(SPEC, [("a", (3,)), ("b", (3,))])


def in_hand(made, value, push=0):
    """An offer of three such values for fragment 0 that was fetched."""
    said = SimpleNamespace(push_number=push, incarnation=1, tokens=8, fragment=0, base=0, base_digest=b"")
    offer, delta = Offer("w", b"%d-0" % push, said), np.full(3, value, np.float32)
    made.local.buffered[offer.sender, offer.entry] = Verified(offer, delta, (float(abs(value)),), b"as it came")
    return offer


async def test_a_merge_is_uploaded_archived_and_remembered():
    archived, compared = [], []
    archive = SimpleNamespace(merged=lambda *what: archived.append(what))
    made = GlobalModel(SPEC, Blobs(), LAYOUT, archive=archive)
    made.versions = [await made.upload(Version(np.zeros(3, np.float32), None)) for _ in LAYOUT.fragments]
    made.local._directions[0] = SimpleNamespace(merged=compared.extend)
    before, order = list(made.versions), Merge("", 7, 0, 0, ((in_hand(made, 1.0), 2.0),))
    claim, reason = await made.merge(order)
    new = made.prepared[7]
    assert (claim, reason) == (new.theta_claim, "")
    assert new.theta.tolist() == pytest.approx([-0.7 * 1.5] * 3, rel=1e-4), "outer_lr, and Nesterov's step ahead"
    assert archived == [(SPEC, LAYOUT, merger_for(SPEC).rules, order, [b"as it came"], before, new)]
    assert compared == [("w", None, 2.0)]
    order = Merge("", 8, 0, 0, ((in_hand(made, np.inf), 2.0),))
    claim, reason = await made.merge(order)
    assert claim is None
    assert reason
    assert (list(made.prepared), len(archived), len(compared)) == ([7], 1, 1), "of a merge that gave nothing"
    made.close()


@pytest.mark.parametrize("broadcast", ["fp32", "bf16", "int4"])
async def test_whatever_travels_the_next_leader_has_the_same_bits(broadcast):
    spec = make_spec("run", workers={"broadcast": broadcast})
    made = GlobalModel(spec, Blobs(), LAYOUT)
    made.versions = [await made.upload(Version(np.linspace(1, 2, 3, dtype=np.float32), None)) for _ in range(2)]
    await made.merge(Merge("", 7, 0, 0, ((in_hand(made, 0.1), 1.0),)))
    made.install(0, 7, 0)
    claims = [{part: claim for part, claim in one.claims.items() if part != "difference"} for one in made.versions]
    assert set(claims[0]) == {"theta", "momentum"} | ({"rest"} if broadcast != "fp32" else set())
    again = GlobalModel(spec, made.blobs)
    await again.load(LAYOUT, claims)
    assert again.layout is LAYOUT
    for found, there in zip(again.versions, made.versions, strict=True):
        np.testing.assert_array_equal(found.theta, there.theta)
        assert (found.momentum is None) == (there.momentum is None)
        assert (found.worker_weights is None) == (there.worker_weights is None)
        assert found.worker_weights is None or bytes(found.worker_weights) == bytes(there.worker_weights)
    np.testing.assert_array_equal(again.versions[0].momentum, made.versions[0].momentum)
    made.close()
    again.close()


@pytest.mark.parametrize("only", [None, ("theta",)])
async def test_what_is_uploaded_again_has_the_names_that_it_had(only):
    put, made = [], GlobalModel(SPEC, Blobs(), LAYOUT)
    version = await made.upload(Version(np.ones(3, np.float32), np.ones(3, np.float32)))

    async def put_again(claim, data, ttl_s):
        assert (bytes(data), ttl_s) == (bytes(made.blobs.held[claim.id]), SPEC.limits.blob_ttl_s)
        put.append(claim)

    made.blobs.put_again = put_again
    await made.upload_again(version, only)
    assert put == [claim for part, claim in version.claims.items() if only is None or part in only]
    made.close()


@pytest.mark.parametrize(
    ("name", "kind", "taken"),
    [
        ("weight", "f4", None),
        ("norm.running_mean", "f4", "statistic"),
        ("norm.num_batches_tracked", "f4", "counter"),
        ("steps", "i8", "counter"),
        ("mask", "?", "local"),
    ],
)
def test_what_a_tensor_in_a_file_is(name, kind, taken):
    array = np.zeros(1, kind)
    for carried, found in ((None, taken), ([], "local" if taken is not None else None)):
        assert _kind_in_file(make_spec("run", merge={"buffers": carried}), name, array) == found


@pytest.mark.parametrize(
    ("shapes", "gains"),
    [([(256, 1024), (256,), (256,)] * 8, True), ([(16, 1280)] * 100 + [(10240, 16)] * 5, False)],
    ids=["convolutions with their norms", "adapters"],
)
def test_a_merge_uses_threads_if_most_elements_are_in_large_tensors(shapes, gains):
    tensors = tuple(TensorSpec(f"w{number}", shape) for number, shape in enumerate(shapes))
    assert gains_from_threads(Fragment(0, tensors)) == gains
