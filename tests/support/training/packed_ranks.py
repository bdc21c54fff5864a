"""Scenes for `ranks.py` that compare the packed path of a sharded model with that of an unsharded one."""

import math
from contextlib import nullcontext
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist

from anabranch.merge.codecs import decode
from anabranch.merge.version_parts import differ, split
from anabranch.spec import parse_spec
from anabranch.workers.distributed.ranks import Ranks
from anabranch.workers.distributed.sharded_store import ShardedStore
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.store_choice import store_class
from anabranch.workers.model.tensors import buffers_of, layout_of, local, share_in
from anabranch.workers.model.torch_store import TorchStore


def shard(model, replicas=1, device="cpu", **options):
    from torch.distributed.device_mesh import DeviceMesh, init_device_mesh  # These take long to import.
    from torch.distributed.fsdp import fully_shard

    shape = replicas, dist.get_world_size() // replicas
    if replicas == 1:
        mesh = DeviceMesh.from_group(dist.group.WORLD, device)
    else:
        mesh = init_device_mesh(device, shape, mesh_dim_names=("replicate", "shard"))
    return fully_shard(model.to(device), mesh=mesh, **options)


def odd_model():
    """Shards begin and end inside int4 groups, several share one group, and some ranks lack the last layer."""
    linear = torch.nn.Linear
    return torch.nn.Sequential(linear(301, 7), torch.nn.BatchNorm1d(7), linear(7, 51), linear(51, 1))


def prepared(model, layout, buffers, kinds, adopter=None):
    """Build the stores of all ranks, with `kinds[0]` on rank 0 and `kinds[1]` on the others."""
    store = ShardedStore(model, Ranks(None), lambda own, _: kinds[1](model, own, adopter=adopter), lambda: None)
    with store.meanwhile():
        if dist.get_rank() == 0:
            store.over(kinds[0](model, layout, buffers, adopter=adopter), layout)
    return store


class Versions:
    """Random versions of every fragment, each with its difference from the one before."""

    def __init__(self, layout):
        self._random, self._fragments = np.random.default_rng(0), layout.fragments
        self._last = [PackedVersion(split(self._noise(f), f.exact)[0], b"0") for f in layout.fragments]

    def _noise(self, fragment):
        return self._random.standard_normal(fragment.size, np.float32)

    def next(self, index):
        last, fragment = self._last[index], self._fragments[index]
        step = differ(last.data, self._noise(fragment), fragment.exact)
        self._last[index] = PackedVersion(step.worker_weights, last.digest + b"+", last.digest, (step.difference,))
        return self._last[index]


def packed_shares(url, rank, *, fragments, replicas=1, device="cpu"):
    """Synchronize a sharded model and an unsharded one alike. Rank 0 lists the results that differ."""
    model, whole, spec = (
        shard(odd_model(), replicas, device),
        odd_model(),
        parse_spec({"rounds": {"fragments": fragments}}),
    )
    layout, names = layout_of(spec, whole, buffers_of(whole, spec.merge)), []
    adopter = Adopter(on_adopt=lambda changes: names.append(list(changes)))
    store = prepared(model, layout, buffers_of(model, spec.merge), [PackedStore] * 2, adopter)
    twin, versions = PackedStore(whole, layout, buffers_of(whole, spec.merge)), Versions(layout)
    generator, odd, sent = torch.Generator().manual_seed(0), [], {}

    def train(diverges):
        for ours, theirs in zip(model.parameters(), whole.parameters(), strict=True):
            change = torch.randn(theirs.shape, generator=generator)
            change.view(-1)[-1] *= math.nan if diverges else 1
            local(ours).detach().add_(change[share_in(ours)].to(device))
            theirs.detach().add_(change)
        for one in (model, whole):
            one[1].running_mean.add_(0.1)

    def act(case, index):
        updates = sent.setdefault(index, ([], []))
        if case == "quantize":
            for one, own in zip((store, twin), updates, strict=True):
                own.append(one.quantize(index, own))
            return updates[0][-1].data() == updates[1][-1].data()
        version = versions.next(index)
        if case in ("prefetched", "skipped"):
            store.expect_packed(index, version)
        if case in ("skipped", "lost"):
            earlier, version = version, versions.next(index)
            version = version.after(earlier) if case == "skipped" else version
        for one, own in zip((store, twin), sent.pop(index), strict=True):
            if case == "load":
                one.load_packed(index, version)
            elif case == "decoded":
                shape = layout.fragments[index]
                one.rebase(index, decode("bf16", version.data, shape.size, shape.exact), own[0].as_sent())
            elif not one.rebase_packed(index, version, own):
                one.recover(index)
        return store.initial(index).tobytes() == twin.initial(index).tobytes()

    cases = "load quantize prefetched quantize quantize skipped quantize lost quantize decoded diverged quantize load"
    with patch.multiple("anabranch.workers.model.packed_store", CHUNK=320, BLOCK=320):
        for case in cases.split():
            train(case == "diverged")
            with store.meanwhile():
                odd += [f"{case} of {f.index}" for f in layout.fragments if rank == 0 and not act(case, f.index)]
    with store.meanwhile():
        if rank == 0:
            store.quantize(0).data()
    return {"odd": odd, "names": names, "updates": len(store._updates)}


def choose_store(url, rank, *, axis):
    """Report the path of a model that is sharded along `axis`, and whether one rank can keep all from packing."""
    from torch.distributed.tensor import Shard

    model = shard(torch.nn.Linear(4, 4, bias=False), shard_placement_fn=lambda _: Shard(axis))
    layout = layout_of(spec := parse_spec({}), model, {})
    with packing(True):
        kind = store_class(model, layout, spec.workers)
    return {"kind": kind.__name__, "mixed": prepared(model, layout, {}, [kind, TorchStore]).packs}


def packing(small_models):
    """Let a CPU choose the packed path for a model of any size."""
    return patch("anabranch.workers.model.store_choice.COMPILED_FROM", 0) if small_models else nullcontext()


def count_transfers(url, rank, *, packed):
    """Count this rank's bytes per parameter between the simulated device and the host in one synchronization."""
    from tests.support.training import standin

    if not hasattr(torch, "standin"):
        standin.install()
    torch.manual_seed(0)
    model = shard(torch.nn.Sequential(*(torch.nn.Linear(501, 501) for _ in range(4))), device="standin")
    layout = layout_of(parse_spec({"rounds": {"fragments": 2}}), model, {})
    store, versions = prepared(model, layout, {}, [PackedStore if packed else TorchStore] * 2), Versions(layout)
    for first in (True, False):
        standin.backend.reset()
        with store.meanwhile():
            for index, size in enumerate(f.size for f in layout.fragments if rank == 0):
                version = versions.next(index)
                theta = decode("bf16", version.data, size)
                if first:
                    store.load_packed(index, version) if packed else store.load(index, theta)
                elif packed:
                    (update := store.quantize(index)).data()
                    store.rebase_packed(index, version, [update])
                else:
                    store.rebase(index, theta, store.copy_delta(index).wait())
    size = sum(local(parameter).numel() for parameter in model.parameters())
    return {"to host": standin.backend.to_host / size, "to device": standin.backend.to_device / size}
