"""Processes of one torch.distributed group (gloo), that play scenes of tests: `python -m tests.support.training.ranks
FILE RANK SIZE`.

A scene is a function below; its result, or its error's name and text, comes back as one line of JSON.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
import queue
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import anabranch
from anabranch._util.faults import arm_from_environment
from anabranch.errors import StateUnusable
from anabranch.orchestrator.core.members.warm_start import WARM_STEPS
from anabranch.workers.distributed import ranks as group_module
from anabranch.workers.distributed.ranks import Ranks as Group
from anabranch.workers.distributed.sharded_state import ShardedState
from anabranch.workers.distributed.sharded_store import ShardedStore
from anabranch.workers.distributed.shares import Shares
from anabranch.workers.member.steps.data_ranges import DataFeed
from anabranch.workers.member.versions.adoption import ComingDelta
from anabranch.workers.member.versions.warm_start import StateFragment
from anabranch.workers.model.optimizer_state import OptimizerState
from anabranch.workers.model.tensors import is_sharded, layout_of, local, names_in, reshard, trainable
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.muon import Muon
from anabranch.workers.session.participation import Participation
from tests.support.harness import make_spec
from tests.support.training.packed_ranks import choose_store, count_transfers, packed_shares, packing
from tests.support.zygote import Forked

Result = dict[str, Any]


# --- in the test's process ------------------------------------------------------------------------------------


PATIENCE_S = 90.0  # for a scene, or for both to have started: shorter than any test's own limit

READY: Result = {"ready": True}


@dataclass
class Ranks:
    """The processes; `play` a scene on all of them at once."""

    processes: list[subprocess.Popen[str]]
    _said: list[queue.SimpleQueue[Result | None]] = field(default_factory=list)
    _heard: list[int] = field(default_factory=list)
    _begun: int = 0

    def __post_init__(self) -> None:
        """Threads of their own read what they say: one that says nothing holds up no executor, and so no test."""
        for process in self.processes:
            said: queue.SimpleQueue[Result | None] = queue.SimpleQueue()
            self._said.append(said)
            self._heard.append(0)
            threading.Thread(target=_read, args=(process, said), daemon=True).start()

    async def play(self, scene: str, url: str, **options: Any) -> list[Result]:
        """What each rank made of the scene."""
        self.begin(scene, url, **options)
        return await asyncio.gather(*(asyncio.to_thread(self.result, rank) for rank in range(len(self.processes))))

    @property
    def resting(self) -> bool:
        """Whether every scene was heard to its end, on all ranks: else the next test would hear the last one's."""
        return all(process.poll() is None for process in self.processes) and set(self._heard) == {self._begun}

    def begin(self, scene: str, url: str, **options: Any) -> None:
        self._begun += 1
        for process in self.processes:
            assert process.stdin is not None
            process.stdin.write(json.dumps([scene, url, options]) + "\n")
            process.stdin.flush()

    def result(self, rank: int) -> Result:
        """The next one of this rank."""
        try:
            found = self._said[rank].get(timeout=PATIENCE_S)
        except queue.Empty:
            raise AssertionError(f"rank {rank} said nothing for {PATIENCE_S:g} s") from None
        assert found is not None, f"rank {rank} ended without a result"
        self._heard[rank] += found != READY
        return found


def _read(process: subprocess.Popen[str], said: queue.SimpleQueue[Result | None]) -> None:
    """What a rank says, and None at its end."""
    assert process.stdout is not None
    with process.stdout as lines:
        for line in lines:
            if line.startswith("{"):
                said.put(json.loads(line))
    said.put(None)


@contextmanager
def started(folder: Path, size: int = 2) -> Iterator[Ranks]:
    """`size` ranks that wait for scenes; ended with the block."""
    command = [sys.executable, "-m", "tests.support.training.ranks", str(folder / "rendezvous")]
    processes = [
        Forked([*command, str(rank), str(size)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        for rank in range(size)
    ]
    try:
        ranks = Ranks(processes)
        for rank in range(size):  # torch takes its time, which is no scene's
            assert ranks.result(rank) == READY
        yield ranks
    finally:
        for process in processes:
            process.kill()
            process.wait()
            assert process.stdin is not None
            with suppress(BrokenPipeError):
                process.stdin.close()


# --- in the ranks' processes ----------------------------------------------------------------------------------


def tiny(seed: int, hidden: int = 8, *, norm: bool = False) -> torch.nn.Module:
    torch.manual_seed(seed)
    between = torch.nn.BatchNorm1d(hidden) if norm else torch.nn.Tanh()
    return torch.nn.Sequential(torch.nn.Linear(4, hidden), between, torch.nn.Linear(hidden, 1))


def digest(model: torch.nn.Module) -> str:
    """Of all parameters' bits."""
    found = hashlib.sha256()
    for name, parameter in model.state_dict().items():
        found.update(name.encode() + gathered(parameter).numpy().tobytes())
    return found.hexdigest()


def kept(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> str:
    """Digest of all that the optimizer keeps."""
    found = hashlib.sha256()
    for name, parameter in trainable(model):
        for key, value in sorted(optimizer.state.get(parameter, {}).items()):
            found.update(f"{name}/{key}".encode() + gathered(value).numpy().tobytes())
    return found.hexdigest()


def gathered(tensor: Any) -> torch.Tensor:
    """All of it, on every rank: a collective call if it is sharded."""
    whole: torch.Tensor = tensor.full_tensor() if is_sharded(tensor) else tensor
    return whole


def sharded(seed: int, replicas: int = 1, **options: Any) -> torch.nn.Module:
    """FSDP2, or with several `replicas` HSDP. Of the last layer some ranks have nothing."""
    from torch.distributed.device_mesh import init_device_mesh  # these take long to import
    from torch.distributed.fsdp import fully_shard

    model, size = tiny(seed, **options), dist.get_world_size()
    names = ("shard",) if replicas == 1 else ("replicate", "shard")
    mesh = init_device_mesh("cpu", (size,) if replicas == 1 else (replicas, size // replicas), mesh_dim_names=names)
    fully_shard(model.get_submodule("0"), mesh=mesh)
    fully_shard(model, mesh=mesh)
    return model


class Numbers:
    """A shared dataset whose items are their own numbers."""

    fingerprint = "0123456789abcdef"

    def __init__(self, items: int) -> None:
        self._items = items

    def __len__(self) -> int:
        return self._items

    def batch(self, indices: Any, epoch: int) -> list[int]:
        return [int(index) for index in indices]


def _step(
    session: Participation, model: torch.nn.Module, optimizer: torch.optim.Optimizer, rank: int, scale: float = 1.0
) -> None:
    generator = torch.Generator().manual_seed(int(session.tokens) * 2 + rank)
    inputs = scale * torch.randn(8, 4, generator=generator)
    loss: Any = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    session.step(tokens=3 + rank, loss=float(1 + rank))


def moments(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[float]:
    """Sums of the averages of gradients that AdamW and Muon keep, by parameter."""
    kept = [optimizer.state[p] for p in model.parameters() if p in optimizer.state]
    return [float(gathered(state.get("exp_avg", state.get("momentum_buffer"))).sum()) for state in kept]


def train(
    url: str,
    rank: int,
    *,
    tokens: int,
    name: str = "island",
    duty: float = 1.0,
    warm_start: bool = False,
    norm: bool = False,
    muon: bool = False,
    diverges: bool = False,
    replicas: int = 0,
    packed: bool = False,
) -> Result:
    """DDP, or FSDP2 with so many `replicas`, until the run has merged so many tokens. `diverges`: once, on one rank,
    and all ranks share gradients."""
    model: Any = sharded(rank, replicas, norm=norm) if replicas else DistributedDataParallel(tiny(rank, norm=norm))
    plain = model if replicas else model.module
    optimizer = Muon.of(model, lr=1e-2) if muon else torch.optim.AdamW(model.parameters(), lr=1e-2)
    before = digest(plain)
    steps = 0
    with (
        packing(packed),
        anabranch.join(url, model, optimizer, name=name, duty=duty, warm_start=warm_start) as session,
    ):
        begun, averages, warmth = digest(plain), kept(model, optimizer), session.warmth
        while session.tokens < tokens and not session.stopped:
            diverged = diverges and rank == 1 and steps == 5
            _step(session, model, optimizer, rank, math.inf if diverged else 1.0)
            steps += 1
        return {
            "before": before,
            "begun": begun,
            "after": digest(plain),
            "steps": steps,
            "name": session.name,
            "tokens": session.tokens,
            "kind": type(session).__name__,
            "stopped": session.stopped,
            "warmth": session.warmth,
            "warmth at first": warmth,
            "kept at first": averages,
            "moments": moments(model, optimizer),
            "quantized": session._others.sharded._quantized if replicas else 0,
        }


def skip(url: str, rank: int) -> Result:
    """No step is made, as when every gradient overflows, until something is adopted."""
    model = tiny(rank)
    with anabranch.join(url, model, name="island") as session:
        begun = digest(model)
        while digest(model) == begun:  # alike on all ranks
            session.skip()
        return {"begun": begun, "after": digest(model)}


def give(url: str, rank: int, *, replicas: int, muon: bool = False) -> Result:
    """Some steps with a sharded model; what the optimizer keeps does not change any more until the run stops."""
    model = sharded(rank, replicas)
    optimizer = Muon.of(model, lr=1e-2) if muon else torch.optim.AdamW(model.parameters(), lr=1e-2)
    with anabranch.join(url, model, optimizer, name="giver") as session:
        for _ in range(WARM_STEPS):
            _step(session, model, optimizer, rank)
        while not session.stopped:
            session.step(1)
            time.sleep(0.005)
        return {"kept": kept(model, optimizer)}


def give_again(url: str, rank: int) -> Result:
    """A sharded optimizer's state is copied, but only a part of it is taken; then it is copied anew after a step, and
    offered back to itself. What rank 0 gave at last, what came of the offer, and what all of them keep then."""
    model = sharded(0)
    layout = layout_of(make_spec("state", rounds={"fragments": 4}), model, {})
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    store = ShardedStore(model, Group(None), lambda own, _: TorchStore(model, own), lambda: None)
    state = ShardedState(store, Group(None), lambda own: OptimizerState(model, optimizer, names_in(own)))
    with store.meanwhile():
        if rank == 0:
            store.over(TorchStore(model, layout), layout)

    def train() -> None:
        model(torch.ones(3, 4)).sum().backward()
        optimizer.step()

    def offer(parts: list[memoryview]) -> str | None:
        try:
            for number, part in enumerate(parts):
                state.take(StateFragment(part, first=number == 0, last=number == len(parts) - 1))
        except StateUnusable as error:
            state.drop()
            return str(error)
        return None

    found: Result = {}
    parts: list[memoryview] = []
    train()
    with store.meanwhile():
        if rank == 0:
            next(state.parts())
    train()
    found["kept"] = kept(model, optimizer)
    with store.meanwhile():
        if rank == 0:
            parts = list(state.parts())
    for has_one in (True, False):
        if rank == 0 or not has_one:
            optimizer.state.clear()
        with store.meanwhile():
            if rank == 0:
                found[f"another has one: {has_one}"] = offer(parts), len(optimizer.state)
    with store.meanwhile():
        if rank == 0:
            next(state.parts())
    state.release()
    found["threads"] = [one.name for one in threading.enumerate() if one.name == "anabranch state"]
    return {**found, "kept again": kept(model, optimizer)}


def join(url: str, rank: int, *, hidden: list[int]) -> Result:
    """Each rank with a model of its own size."""
    with anabranch.join(url, tiny(0, hidden[rank]), name="island"):
        return {}


def adopt_shares(url: str, rank: int, *, replicas: int) -> Result:
    """The same done to a sharded model and to a whole one: what rank 0 finds different, of how many things."""
    model, whole, inputs = sharded(0, replicas), tiny(0), torch.ones(3, 4)
    layout = layout_of(make_spec("shares"), model, {})
    store = ShardedStore(model, Group(None), lambda own, _: TorchStore(model, own), lambda: None)
    twin, odd, compared = TorchStore(whole, layout), list[str](), 0
    random = np.random.default_rng(0)
    shares = dist.get_world_size() // replicas
    trained = [*model.parameters(), *whole.parameters()]
    parts = [one.get_submodule("0").get_parameter(name) for name in ("weight", "bias") for one in (model, whole)]
    last = [local(part).detach() for part in parts]

    def both(what: str, *arguments: Any) -> None:
        """Rank 0 asks the same of both stores."""
        nonlocal compared
        with store.meanwhile():
            for fragment in range(len(layout.fragments)) if rank == 0 else ():
                vectors = [random.standard_normal(layout.fragments[fragment].size, np.float32) for _ in range(2)]
                if compared % 3:  # what was announced is adopted, or something else is
                    store.expect(fragment, vectors[-1] if compared % 3 == 1 else vectors[0].copy(), vectors[0])
                given = [vectors.pop() if argument == "vector" else argument for argument in arguments]
                got, wanted = (getattr(one, what)(fragment, *given) for one in (store, twin))
                if isinstance(got, ComingDelta):
                    got = got.wait()
                there, expected = store.initial(fragment), twin.initial(fragment)
                compared += 1
                if not np.array_equal(got, wanted) or there.tobytes() != expected.tobytes():
                    odd.append(f"{what} of fragment {fragment}")

    def train() -> None:
        reshard(model)  # as a backward pass does
        with torch.no_grad():
            for parameter in trained:
                local(parameter).mul_(0.9)

    with store.meanwhile():
        if rank == 0:
            store.over(TorchStore(model, layout), layout)
    both("load", "vector")
    for what, arguments in (
        ("delta", ()),
        ("rebase", ("vector", "vector")),
        ("copy_delta", ()),
        ("load", ("vector",)),
        ("rebase", ("vector", "vector")),
        ("rebase", ("vector", None)),
        ("blend", ("vector", 0.3)),
        ("recover", ()),
    ):
        train()
        with torch.no_grad():
            model(inputs)  # leaves the root whole
        both(what, *arguments)
        with torch.no_grad():
            if not torch.equal(model(inputs), whole(inputs)) and rank == 0:
                odd.append(f"forward after {what}")
    for what, arguments in (("blend", ("vector", 0.3)), ("rebase", ("vector", None)), ("recover", ())):
        for ours, all_of_it in zip(last[::2], last[1::2], strict=True):
            (ours if rank % shares == shares - 1 else all_of_it).view(-1)[-1] = math.nan
        both(what, *arguments)
    return {"odd": odd, "compared": compared}


def muon_steps(url: str, rank: int) -> Result:
    """Muon of a sharded model and of a whole one, with equal gradients: whether their parameters are equal, too."""
    from torch.distributed.tensor import distribute_tensor

    model, whole = sharded(0), tiny(0)
    optimizers = [Muon.of(one, lr=0.1) for one in (model, whole)]
    generator = torch.Generator().manual_seed(0)
    for _ in range(3):
        for ours, twin in zip(model.parameters(), whole.parameters(), strict=True):
            twin.grad = torch.randn(twin.shape, generator=generator)
            there: Any = ours
            ours.grad = distribute_tensor(twin.grad, there.device_mesh, there.placements)
        for optimizer in optimizers:
            optimizer.step()
    return {"equal": digest(model) == digest(whole), "moved": digest(whole) != digest(tiny(0))}


def leave(url: str, rank: int, *, alone: bool) -> Result:
    """A step, and the last contributions: how many, and how many of them rank 0 had in memory at most. `alone`: only
    rank 0 closes its session."""
    model = sharded(0)
    session = anabranch.join(url, model, name="island")
    session.step(4)
    ours, given, most = Shares.join, list[Any](), 0

    def assemble(shares: Shares, share_of: Any, form: Any) -> Any:
        nonlocal most
        made = ours(shares, share_of, form)
        given.append(weakref.ref(made))
        most = max(most, sum(one() is not None for one in given))
        return made

    Shares.join = assemble
    try:
        if rank == 0 or not alone:
            session.close(drain_s=2.0 if alone else 60.0)
    finally:
        Shares.join = ours
    return {"given": len(given), "most": most}


def finish(url: str, rank: int, *, shards: bool, closing: tuple[int, ...] = (0, 1), drain_s: float = 60) -> Result:
    """One step, after which the `closing` ranks close their session."""
    model = sharded(0, norm=True) if shards else tiny(0, norm=True)
    session = anabranch.join(url, model, name="island")
    with torch.no_grad():
        for parameter in model.parameters():
            local(parameter).mul_(0.9)
    session.step(4)
    if rank in closing:
        session.close(drain_s=drain_s, final_s=60)
    dist.barrier()
    session.close(contribute=False)
    weights = {name: gathered(value).tolist() for name, value in model.state_dict().items()}
    return {"weights": weights, "data_seed": session.data_seed}


def partly_frozen(url: str, rank: int, *, shards: bool, seed: int, most_shared: int) -> Result:
    """Join with a frozen first layer, and return that layer's weights."""
    model = sharded(seed) if shards else tiny(seed)
    model.get_submodule("0").requires_grad_(False)
    with patch("anabranch.workers.model.selection.MAX_SHARED", most_shared), anabranch.join(url, model):
        pass
    return {"frozen": gathered(model.get_parameter("0.weight")).tolist()}


def join_sharded(url: str, rank: int, *, how: str) -> Result:
    """A model or an unsupported optimizer."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    model = tiny(0)
    optimizer: torch.optim.Optimizer | None = None
    if how == "tensor parallel":
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        parallelize_module(model, mesh, {"0": ColwiseParallel()})
    elif how == "FSDP1":
        model = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
    elif how == "in part":
        fully_shard(model.get_submodule("0"))
    elif how == "early optimizer":
        optimizer = torch.optim.AdamW(model.parameters())
        fully_shard(model)
    elif how == "whole root":
        fully_shard(model)
        with torch.no_grad():
            model(torch.ones(3, 4))
        optimizer = torch.optim.AdamW(model.parameters())
    with anabranch.join(url, model, optimizer, name="island"):
        return {}


def evaluate(url: str, rank: int) -> Result:
    """Measure until the run stops: what each measured model was."""
    model, found = sharded(rank), list[str]()

    def loss(one: torch.nn.Module) -> float:
        found.append(digest(one))
        return float(1 + rank)

    anabranch.evaluator(url, model, loss, every_s=0.0, name="judge")
    return {"found": found}


def _data(count: int, *, broken: bool) -> Iterator[int]:
    yield from range(count)
    if broken:
        raise OSError("the disk is gone")


def own_batches(url: str, rank: int, *, counts: list[int], broken: int | None = None) -> Result:
    """Each rank with so many batches of its own; those of one end in an error."""
    model = tiny(0)
    with anabranch.join(url, model, name="island") as session:
        found = []
        for batch in session.batches(_data(counts[rank], broken=rank == broken)):
            session.step(1)
            found.append(batch)
        return {"batches": found, "stopped": session.stopped}


def shared_batches(url: str, rank: int, *, items: int, batch: int) -> Result:
    """One epoch of a shared dataset."""
    model = tiny(0)
    with anabranch.join(url, model, name="island") as session:
        found: list[int] = []
        for numbers in session.batches(Numbers(items), batch):
            found += numbers
            session.step(len(numbers))
        return {"items": found, "stopped": session.stopped}


def waits(url: str, rank: int, *, versions: int) -> Result:
    """Rank 0 waits for data until it has adopted so many more versions of every fragment; then one step."""
    model = tiny(0)
    ours = DataFeed.next
    with anabranch.join(url, model, name="island") as session:
        begun = digest(model)
        if rank == 0:
            patience, until = time.monotonic() + 20, min(session.versions()) + versions

            def late(feed: DataFeed, count: int, timeout_s: float) -> Any:
                if min(session.versions()) < until and time.monotonic() < patience:
                    time.sleep(timeout_s)
                    return None
                return ours(feed, count, timeout_s)

            DataFeed.next = late
        try:
            next(session.batches(Numbers(40), 1))
        finally:
            DataFeed.next = ours
        at_batch = digest(model)
        session.step(1)
        return {"moved": begun != at_batch, "at batch": at_batch}


def breaks(url: str, rank: int) -> Result:
    """Rank 0's background thread ends with an error, in the middle of training."""
    model = tiny(0)
    with anabranch.join(url, model, name="island") as session:
        if rank == 0:
            arm_from_environment({"ANABRANCH_FAIL_AT": "worker before upload:1:raise"})
        while True:
            session.step(4)


def stays_away(url: str, rank: int) -> Result:
    """Rank 1 does not join."""
    group_module.MEETING = timedelta(seconds=1)
    if rank == 0:
        anabranch.join(url, tiny(0), name="island")
    return {}


def miscounts(url: str, rank: int) -> Result:
    """Rank 1 says that it trained on half a token."""
    with anabranch.join(url, tiny(0), name="island") as session:
        session.step(torch.tensor(4), loss=1.0)
        session.step(4 if rank == 0 else 0.5)
    return {}


def serve(file: str, rank: int, size: int) -> None:
    """Play what is asked for on standard input."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{file}", rank=rank, world_size=size)
    known = (
        train,
        skip,
        give,
        give_again,
        join,
        adopt_shares,
        muon_steps,
        leave,
        join_sharded,
        evaluate,
        own_batches,
        shared_batches,
        waits,
        breaks,
        miscounts,
        stays_away,
        finish,
        partly_frozen,
        packed_shares,
        choose_store,
        count_transfers,
    )
    scenes = {scene.__name__: scene for scene in known}
    _say(READY)
    for line in sys.stdin:
        scene, url, options = json.loads(line)
        try:
            result = scenes[scene](url, rank, **options)
        except Exception as error:
            result = {"error": type(error).__name__, "text": str(error)}
        _say(result)


def _say(result: Result) -> None:
    sys.stdout.write(json.dumps(result) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
