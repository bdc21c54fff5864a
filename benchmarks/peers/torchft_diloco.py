"""One synchronization by torchft's DiLoCo (Gloo), float32. Runs in an environment of its own, without Anabranch.

    python -m benchmarks.peers.torchft_diloco FOLDER RANK WORKERS WIDTH LAYERS ROUNDS

The first process has the lighthouse; all meet by files in FOLDER, and it writes the median seconds there.
"""

from __future__ import annotations

import os
import statistics
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
from torch._C._distributed_c10d import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from benchmarks.peers.meeting import model, read, say, together

TIMEOUT = timedelta(seconds=60)


def main(folder: Path, rank: int, workers: int, width: int, layers: int, rounds: int) -> None:
    address = os.environ["HOST_ADDRESS"]
    if rank == 0:
        lighthouse = LighthouseServer(bind=f"{address}:0", min_replicas=workers, join_timeout_ms=10_000)
        say(folder / "lighthouse", f"http://{address}:{lighthouse.address().rpartition(':')[2]}")
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
    net = model(width, layers)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=net.load_state_dict,
        state_dict=net.state_dict,
        min_replica_size=workers,
        use_async_quorum=False,
        init_sync=False,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=read(folder / "lighthouse"),
        replica_id=f"w{rank}",
        hostname=address,
        timeout=TIMEOUT,
    )
    inner = torch.optim.SGD(net.parameters(), lr=1e-3)
    outer = torch.optim.SGD(net.parameters(), lr=1.0)
    taken = []
    with DiLoCo(manager, [net], inner, outer, sync_every=1, pin_memory=False):
        for _ in range(rounds + 2):
            began = time.perf_counter()
            inner.step()  # without gradients: nothing but the synchronization
            taken.append(time.perf_counter() - began)
    if manager.current_step() < rounds:
        raise RuntimeError(f"{manager.current_step()} of {rounds} synchronizations came through")
    if rank == 0:
        say(folder / "seconds", str(statistics.median(taken[2:])))
    together(folder, "done", rank, workers)  # the others may be in their last one
    os._exit(0)  # its threads do not end by themselves


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
