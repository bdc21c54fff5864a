"""What was merged, merged again: the same bits, and the first that are not are named."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgpack
import numpy as np
import pytest
from typer.testing import CliRunner

from anabranch._util.recordings import Segments, read_frames, segments
from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.merge.average import MergeRules
from anabranch.merge.codecs import encode
from anabranch.merge.merger import inspect
from anabranch.merge.packed import PACKED_ABOVE, open_update
from anabranch.model import layout_for
from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.backend import Verified
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.model.version import Version
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.replay import archive
from anabranch.orchestrator.replay.archive import MERGED, Archive, Index, replay_merges
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import make_claim
from anabranch.queue.protocol.messages import Claim
from tests.conftest import ServerFactory
from tests.support.harness import bench, make_spec

SECTIONS: dict[str, dict[str, Any]] = {
    "momentum, fp32": {"workers": {"codec": "fp32", "broadcast": "fp32"}},
    "orthogonal, int4, halves": {
        "workers": {"codec": "int4", "broadcast": "bf16"},
        "merge": {"outer_lr": 1.0, "outer_momentum": 0.0, "matrix": "orthogonal"},
    },
}


async def record(url: str, directory: Path, sections: dict[str, Any], more: int) -> list[Any]:
    """Two workers train so many more versions of each fragment; Θ as it is then."""
    async with bench(url, make_spec("kept", **sections), directory=directory, archive_mb=64) as run:
        run.add("a")
        run.add("b")
        await run.command("resume")
        await run.reach(max(run.versions(), default=0) + more)
        await run.settle()  # A merge is archived before it is committed.
        for name in list(run.workers):
            run.kill(name)
        global_model = run.synchronizer.global_model
        assert global_model is not None
        return global_model.versions


@pytest.mark.release
@pytest.mark.parametrize("sections", SECTIONS.values(), ids=list(SECTIONS))
async def test_every_version_has_the_same_bits_again_under_leader_after_leader(
    server_factory: ServerFactory, tmp_path: Path, sections: dict[str, Any]
) -> None:
    url = f"{server_factory().url}?run=kept"
    await record(url, tmp_path, sections, 3)
    before = replay_merges(tmp_path)
    assert before.difference is None
    versions = await record(url, tmp_path, sections, 3)
    again = replay_merges(tmp_path, index=(index := Index()))
    assert again.difference is None, again.summary
    assert again.segments == 2
    assert again.merges >= 2 * 6
    for fragment, version in enumerate(versions):
        np.testing.assert_array_equal(index.thetas[fragment].view(np.uint32), version.theta.view(np.uint32))
    last = segments(tmp_path / archive.FOLDER)[-1]  # a run that goes on may remove what was listed
    assert replay_merges(tmp_path, lambda path, so_far: last.unlink(missing_ok=True)).difference is None


class Blobs:
    """Claims of what is put there, and nothing else."""

    async def put(self, owner: str, data: memoryview, codec: str, ttl_s: float) -> Claim:
        return make_claim(owner, data, codec)

    @asynccontextmanager
    async def keeping(self, claims: list[Claim], ttl_s: float) -> AsyncIterator[None]:
        yield


async def two_merges(tmp_path: Path) -> None:
    """Archive a merge of an answer and a push, and one of the push into a version that another leader had."""
    spec, kept = make_spec("kept", **SECTIONS["momentum, fp32"]), Archive(tmp_path, 2**20)
    layout = layout_for(spec, [("a", (3,)), ("b", (3,))])
    made = GlobalModel(spec, cast("Any", Blobs()), layout, archive=kept)
    made.versions = [await made.upload(Version(np.zeros(3, np.float32), None)) for _ in layout.fragments]
    parts = []
    for push, length in ((0, 1.0), (1, 100.0)):
        said: Any = SimpleNamespace(incarnation=1, tokens=8, base_digest=b"", push_number=push, fragment=0, base=0)
        offer, delta = Offer("w", b"%d-0" % push, said), np.full(3, length, np.float32)
        norms = inspect(layout.fragments[0], delta, max_norm=1e9)
        made.local.buffered[offer.sender, offer.entry] = Verified(offer, delta, norms, delta.tobytes())
        parts.append((offer, 1.0))
    await made.merge(Merge("", 1, 0, 0, tuple(parts)))
    made.install(0, 1, -1)
    made.versions[0] = await made.upload(Version(np.ones(3, np.float32), None))  # as another leader went on
    assert await made.merge(Merge("", 2, 0, 1, tuple(parts[1:]))) == (made.prepared[2].theta_claim, "")
    made.close()
    kept.close()


async def test_a_push_goes_no_further_again_than_the_answers(tmp_path: Path) -> None:
    await two_merges(tmp_path)
    again = replay_merges(tmp_path)
    assert (again.difference, again.contributions) == (None, 3)


@pytest.mark.parametrize("size", [3, PACKED_ABOVE], ids=["decoded", "packed"])
async def test_two_pushes_of_a_variance_do_not_add_up_and_are_replayed(tmp_path: Path, size: int) -> None:
    spec, kept = make_spec("kept", workers={"codec": "int4"}, rounds={"fragments": 1}), Archive(tmp_path, 2**26)
    layout = layout_for(spec, [("a", (size,)), ("variance", (1,))], {"variance": "statistic"})
    made = GlobalModel(spec, cast("Any", Blobs()), layout, archive=kept)
    made.versions = [await made.upload(Version(np.ones(size + 1, np.float32), None, exact=1))]
    for version, (change, variance) in enumerate([(0.75, 0.25), (0.875, 0.125), (0.5, 0.125)]):
        said: Any = SimpleNamespace(incarnation=1, tokens=8, base_digest=b"", push_number=1, fragment=0, base=0)
        offer, data = Offer(f"w{version}", b"1-0", said), encode("int4", np.full(size + 1, change, np.float32), 1)
        delta = open_update("int4", data, size + 1, 1)
        norms = inspect(layout.fragments[0], delta, max_norm=1e9)
        made.local.buffered[offer.sender, offer.entry] = Verified(offer, delta, norms, data)
        await made.merge(Merge("", version + 1, 0, version, ((offer, 1.0),)))
        made.install(0, version + 1, -1)
        assert made.versions[0].theta[-1] == variance
    made.close()
    kept.close()
    assert replay_merges(tmp_path).difference is None


async def test_copied_buffers_keep_their_source_and_are_replayed(tmp_path: Path) -> None:
    spec = make_spec("kept", workers={"codec": "fp32"}, rounds={"fragments": 1})
    buffers: Any = {"mean": "statistic", "keys": "statistic"}
    layout = layout_for(spec, [(name, (1,)) for name in ("a", *buffers)], buffers, copied=["keys"])
    kept = Archive(tmp_path, 2**20)
    made = GlobalModel(spec, cast("Any", Blobs()), layout, archive=kept)
    made.versions = [await made.upload(Version(np.zeros(3, np.float32), None, exact=2))]
    for version, weights in enumerate([(3.0, 2.0), (2.0, 3.0)]):
        parts = []
        for worker, weight in enumerate(weights):  # The second one pushes.
            said: Any = SimpleNamespace(incarnation=1, tokens=8, base_digest=b"", push_number=worker, base=version)
            offer = Offer(f"w{worker}", b"1-0", said)
            delta = np.full(3, 10 * worker + version + 1, np.float32)
            norms = inspect(layout.fragments[0], delta, max_norm=None)
            made.local.buffered[offer.sender, offer.entry] = Verified(offer, delta, norms, delta.tobytes())
            parts.append((offer, weight))
        await made.merge(Merge("", version + 1, 0, version, tuple(parts)))
        made.versions[0] = made.prepared[version + 1]
    assert made.versions[0].theta[1:].tolist() == [-3, 2]
    made.close()
    kept.close()
    assert replay_merges(tmp_path).difference is None


def digest(part: str) -> Callable[[list[Any]], None]:
    """Claim another one for this part."""

    def change(claims: list[Any]) -> None:
        next(claim for claim in claims if claim[0] == part)[1] = bytes(32)

    return change


@pytest.mark.parametrize(
    ("number", "change", "says"),
    [
        (0, lambda frame: frame.__setitem__(0, MERGED), "it does not begin with the run's definition"),
        (1, lambda frame: digest("theta")(frame[4]), "the base version of fragment 0: Θ differs"),
        (3, lambda frame: digest("theta")(frame[6]), "round 1, fragment 0, version 1: Θ differs"),
        (
            3,
            lambda frame: digest("momentum")(frame[6]),
            "round 1, fragment 0, version 1: the momentum differs",
        ),
        (3, lambda frame: frame[6].pop(), "round 1, fragment 0, version 1: the set of stored parts differs"),
        (
            -1,
            lambda frame: frame[5][0].__setitem__(5, np.full(3, np.inf, np.float32).tobytes()),
            "round 2, fragment 0",
        ),
    ],
)
async def test_whatever_differs_is_named(
    number: int, change: Callable[[list[Any]], None], says: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await two_merges(tmp_path)
    [path] = segments(tmp_path / archive.FOLDER)
    frames = list(read_frames(path))
    change(frames[number])
    monkeypatch.setattr(archive, "read_frames", lambda path: iter(frames))
    difference = replay_merges(tmp_path).difference
    assert difference is not None
    assert difference.startswith(f"{path.name}: {says}")


def test_where_no_merge_can_be_read_nothing_is_the_same(tmp_path: Path) -> None:
    (tmp_path / archive.FOLDER).mkdir()
    (tmp_path / archive.FOLDER / "00000001.frames.z").write_bytes(b"damaged")
    with pytest.raises(UsageError, match="nothing was compared"):
        replay_merges(tmp_path)


def test_on_a_full_disk_what_was_archived_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    spec, kept = make_spec("kept"), Archive(tmp_path, 0)  # a segment for each merge
    layout = layout_for(spec, [("a", (3,))])
    versions = [Version(np.zeros(3, np.float32), None)]

    def merge() -> None:
        kept.merged(spec, layout, MergeRules(), Merge("", 1, 0, 0, ()), [], versions, versions[0])

    for _ in range(3):
        merge()
    before = segments(tmp_path / archive.FOLDER)
    assert len(before) == 3

    def full(data: bytes) -> None:
        raise OSError("no space left")

    with monkeypatch.context() as patch:
        patch.setattr(kept, "_write", full)
        merge()
        merge()
        assert len(caplog.messages) == 1, "it is not tried at every merge"
        patch.setattr(archive, "AGAIN_S", 0.0)
        kept._again_at = 0.0
        for _ in range(20):
            merge()
    assert segments(tmp_path / archive.FOLDER) == before
    merge()
    assert len(segments(tmp_path / archive.FOLDER)) == 4
    kept.close()


async def test_the_first_version_that_differs_is_named(server_factory: ServerFactory, tmp_path: Path) -> None:
    await record(f"{server_factory().url}?run=kept", tmp_path, SECTIONS["momentum, fp32"], 4)
    [path] = segments(tmp_path / archive.FOLDER)
    frames = list(read_frames(path))
    merges = [frame for frame in frames if frame[0] == MERGED]
    for part in merges[2][5]:  # turned round they are as long as before: nothing is cut, Θ rounds nothing away
        part[5] = (-np.frombuffer(part[5], np.float32)).tobytes()
    for frame in merges:  # uploads end in any order, and were archived so
        frame[6].sort(key=lambda claim: claim[0] == "theta")
    path.unlink()
    writer = Segments(tmp_path / archive.FOLDER, 2**30, 0)
    writer.start(msgpack.packb(frames[0]))
    for frame in frames[1:]:
        writer.add(msgpack.packb(frame))
    writer.close()
    [path] = segments(tmp_path / archive.FOLDER)
    result = CliRunner().invoke(app, ["replay", "merges", str(tmp_path), "--json"])
    assert result.exit_code == 1
    said = json.loads(result.output)
    _, fragment, round_, base, *_ = merges[2]
    assert said["merges"] == 2
    place = f"{path.name}: round {round_}, fragment {fragment}, version {base + 1}: "
    assert said["difference"].startswith(f"{place}Θ differs")


def test_without_an_archive_it_says_where_one_comes_from(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="--archive-mb"):
        replay_merges(tmp_path)
    with pytest.raises(UsageError, match="name one with --dir"):
        Synchronizer(RunUrl.parse("redis://127.0.0.1/0?run=kept"), options=LeadOptions(archive_mb=1))


def test_where_nothing_was_archived_it_is_said_how_to(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"has no archive: .* keep one with --archive-mb"):
        replay_merges(tmp_path)


async def archive_one_merge(tmp_path):
    """Return whether the table was merged radially, as the model's description asks for."""
    spec = make_spec("kept", rounds={"fragments": 1}, merge={"matrix": "auto"}, workers={"codec": "fp32"})
    layout, kept = layout_for(spec, [("experts", (2, 260, 260)), ("table", (16, 16))]), Archive(tmp_path, 2**26)
    made = GlobalModel(
        spec, Blobs(), layout, archive=kept, description={"from_scratch": True, "embeddings": ["table"]}
    )
    made.versions = [await made.upload(Version(np.zeros(layout.size, np.float32), None))]
    offer = Offer("w", b"1-0", SimpleNamespace(incarnation=1, tokens=8, base_digest=b"", push_number=0))
    delta = np.random.default_rng(0).standard_normal(layout.size, np.float32)
    made.local.buffered["w", b"1-0"] = Verified(
        offer, delta, inspect(layout.fragments[0], delta, max_norm=None), delta.tobytes()
    )
    await made.merge(Merge("", 1, 0, 0, ((offer, 1.0),)))
    table_is_radial = np.corrcoef(made.prepared[1].theta[-256:], -delta[-256:])[0, 1] > 0.999
    made.close()
    kept.close()
    return table_is_radial


async def test_an_archive_is_replayed_with_the_rules_of_the_models_description(tmp_path):
    assert await archive_one_merge(tmp_path)
    again = replay_merges(tmp_path)
    assert (again.difference, again.merges) == (None, 1)


async def test_an_archive_of_another_release_is_listed_but_not_verified(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(archive, "VERSION", "9.8.7")
        await archive_one_merge(tmp_path)
    with pytest.raises(UsageError, match=r"archive was written by anabranch 9.8.7, .* install 9.8.7 to replay it"):
        replay_merges(tmp_path)
    listed = CliRunner().invoke(app, ["replay", "merges", str(tmp_path), "--list"]).stdout
    updates = [{"sender": "w", "tokens": 8, "weight": 1.0}]
    assert json.loads(listed) == {"round": 1, "fragment": 0, "version": 1, "updates": updates}


@pytest.mark.parametrize("rest", [[], ["medians"], ["medians", "lift", [], True, True, True, True]])
def test_an_archive_that_names_no_release_needs_the_last_one_that_wrote_such_archives(tmp_path, rest):
    writer = Segments(tmp_path / archive.FOLDER, 2**20, 0)
    writer.start(msgpack.packb([archive.RUN, {}, {"fragments": []}, *rest]))
    writer.close()
    with pytest.raises(UsageError, match=r"anabranch 0.21.4 or earlier, .* install 0.21.4 to replay it"):
        replay_merges(tmp_path)
