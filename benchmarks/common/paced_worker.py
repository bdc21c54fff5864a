"""A real worker with a real model's tensor shapes, whose steps sleep as long as a GPU would compute."""

from __future__ import annotations

import itertools
import math
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from benchmarks.common import live

Shapes = dict[str, tuple[int, ...]]


def transformer(width: int, layers: int, vocabulary: int) -> Shapes:
    layer = {"qkv": (3 * width, width), "out": (width, width), "up": (4 * width, width), "down": (width, 4 * width)}
    tensors: Shapes = {**layer, "norm1": (width,), "norm2": (width,)}
    return {"embedding": (vocabulary, width)} | {f"{n}_{k}": v for n in range(layers) for k, v in tensors.items()}


def adapters(width: int, hidden: int, layers: int, rank: int) -> Shapes:
    sides = dict.fromkeys("qkvo", (width, width)) | {
        "gate": (width, hidden),
        "up": (width, hidden),
        "down": (hidden, width),
    }
    shapes: Shapes = {}
    for layer, (name, (inputs, outputs)) in itertools.product(range(layers), sides.items()):
        shapes |= {f"{layer}_{name}_A": (rank, inputs), f"{layer}_{name}_B": (outputs, rank)}
    return shapes


MODELS: dict[str, Shapes] = {
    "tiny": transformer(16, 2, 64),
    "small": transformer(512, 6, 8192),
    "square": {f"layer{number}": (1024, 1024) for number in range(24)},
    "GPT-2": transformer(768, 12, 50257),
    "large": transformer(1280, 24, 32000),
    "LoRA": adapters(4096, 11008, 32, 16),
}


def parameters(model: str) -> int:
    return sum(map(math.prod, MODELS[model].values()))


@contextmanager
def workers(run: live.Live, model: str, count: int, step_s: float, prefix: Sequence[str] = ()) -> Iterator[Path]:
    """Run workers. Yield the first one's log, with the time of each step and its seconds inside `session.step`."""
    logs = [run.directory / f"steps-{number}" for number in range(count)]
    processes = [
        live.start([__name__, run.url, model, str(step_s), str(log)], log.with_suffix(".log"), prefix=prefix)
        for log in logs
    ]
    try:
        live.until(lambda: all(log.exists() for log in logs), "all workers train", 600, processes)
        yield logs[0]
    finally:
        live.end(processes)


def work(url: str, model: str, step_s: str, path: str) -> None:
    import torch

    import anabranch

    torch.set_num_threads(1)
    weights = torch.nn.ParameterDict(
        {name: torch.empty(s).uniform_(-0.03, 0.03) for name, s in MODELS[model].items()}
    )
    rows = [tensor.data.view(len(tensor), -1) for tensor in weights.values()]
    noise = 1e-4 * torch.randn(2 * max(map(len, rows)))
    session = anabranch.join(url, weights)
    with Path(path).open("w", buffering=1) as log:
        for step in itertools.count():
            due = time.monotonic() + float(step_s)
            for tensor in rows:  # One column is cheap to change, and the merge skips no row as untrained.
                tensor[:, step % tensor.shape[1]].add_(noise[step % len(tensor) :][: len(tensor)])
            time.sleep(max(0.0, due - time.monotonic()))
            entered = time.monotonic()
            session.step(tokens=16384, loss=3.0)
            log.write(f"{time.time()} {time.monotonic() - entered}\n")


if __name__ == "__main__":
    work(*sys.argv[1:])
