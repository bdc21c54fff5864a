"""An ordinary DataLoader loop with the tensors of a small detector, for `short_steps.py`. It learns nothing useful.

Each step trains a few of the layers in turn, and then sleeps until its examples' time is used, as on a device of
its own. The sleep makes up only for the script's own work: the two passes and the optimizer's update. Whatever
happens in the loader or around that update adds to the step. Under DDP, the sleep overlaps with the all-reduce.

The files are those of `script.py`.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.common.tensors import SMALL_DETECTOR

EPOCHS = 4
FEATURES = 256
TURNS = 29  # steps in which every layer is trained once


class Layer(torch.nn.Module):
    """A convolution of a single patch, which is a product of matrices."""

    def __init__(self, outputs: int, inputs: int, side: int) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(0.05 * torch.randn(outputs, inputs, side, side))
        self.norm = torch.nn.BatchNorm2d(outputs)

    def forward(self, patches: torch.Tensor) -> torch.Tensor:
        matrix = self.weight.flatten(1)
        outputs = torch.nn.functional.linear(patches[:, : matrix.shape[1]], matrix)
        return self.norm(outputs[:, :, None, None]).flatten(1)


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(Layer(*shape) for shape in SMALL_DETECTOR)

    def forward(self, features: torch.Tensor, turn: int) -> torch.Tensor:
        patches = features.repeat(1, 9)
        outputs = [self.layers[at](patches) for at in range(turn, len(self.layers), TURNS)]
        return torch.cat(outputs, dim=1)


class Padding:
    """Its hooks are the optimizer's first ones, so that the update's time includes as little else as possible."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.left_s = 0.0
        self._began = 0.0
        optimizer.register_step_pre_hook(self._begin)
        optimizer.register_step_post_hook(self._sleep)

    def _begin(self, *_: object) -> None:
        self._began = time.monotonic()

    def _sleep(self, *_: object) -> None:
        time.sleep(max(0.0, self._began + self.left_s - time.monotonic()))


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, kind in {"job": str, "steps": int, "batch": int, "example-s": float, "files": Path}.items():
        parser.add_argument(f"--{name}", type=kind, required=True)
    return parser.parse_args()


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader, options: argparse.Namespace):
    padding = Padding(optimizer)
    step = 0
    with options.files.with_suffix(".steps").open("w", buffering=1) as log:
        for _ in range(EPOCHS):
            for features, targets in loader:
                until = time.monotonic() + options.example_s * len(features)
                optimizer.zero_grad()
                loss = (model(features, step % TURNS) - targets).square().mean()
                loss.backward()
                padding.left_s = until - time.monotonic()
                optimizer.step()
                step += 1
                log.write(f"{time.monotonic()} {len(features)} {time.thread_time()}\n")


def main() -> None:
    options = arguments()
    own = options.files
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    torch.manual_seed(1)
    features = torch.randn(options.steps // EPOCHS * options.batch * ranks, FEATURES)
    data = TensorDataset(features, features[:, :1].sign())
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    if ranks > 1:
        torch.distributed.init_process_group("gloo")
        trained = torch.nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        loader = DataLoader(data, options.batch, sampler=DistributedSampler(data))
    else:
        trained = model
        loader = DataLoader(data, options.batch, shuffle=True)

    own.with_suffix(".ready").touch()
    while not own.with_name("go").exists():
        time.sleep(0.01)
    began = time.monotonic()
    train(trained, optimizer, loader, options)
    torch.save(model.state_dict(), own.with_suffix(".pt"))
    result = {"began": began, "ended": time.monotonic()}
    weights = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in model.parameters()))
    own.with_suffix(".json").write_text(json.dumps(result | {"weights": weights.hexdigest()}))


if __name__ == "__main__":
    main()
