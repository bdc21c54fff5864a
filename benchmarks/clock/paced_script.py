"""A plain loop with the trained tensors and the step time of a GPU job, for `paced.py`. It learns nothing useful.

Each step trains a few of the tensors, and then sleeps until its examples' time is used. Anabranch's own work lies
outside the loop's body, so the sleep hides none of it. The files are those of `script.py`.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import time
from pathlib import Path

import torch

import anabranch
from benchmarks.common.tensors import CHARACTER_GPT, LLAMA_ADAPTERS

#: The shapes, how many of them a step trains, and its micro-batches. A CPU cannot train all at a GPU's pace.
JOBS = {"adapters": (LLAMA_ADAPTERS, len(LLAMA_ADAPTERS), 4), "gpt": (CHARACTER_GPT, 1, 1)}


class Model(torch.nn.Module):
    def __init__(self, job: str) -> None:
        super().__init__()
        shapes, self.trained, self.accumulation = JOBS[job]
        self.matrices = torch.nn.ParameterList(0.02 * torch.randn(shape) for shape in shapes)

    def forward(self, examples: torch.Tensor) -> torch.Tensor:
        draw = torch.Generator().manual_seed(int(examples[0]))
        chosen = [self.matrices[at] for at in torch.randperm(len(self.matrices), generator=draw)[: self.trained]]
        inputs = 1 + torch.randn(max(one.shape[1] for one in chosen), generator=draw)
        return sum((one @ inputs[: one.shape[1]] - 1).square().mean() for one in chosen)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, kind in {"job": str, "steps": int, "batch": int, "example-s": float, "files": Path}.items():
        parser.add_argument(f"--{name}", type=kind, required=True)
    options = parser.parse_args()
    torch.manual_seed(1)
    model, own = Model(options.job), options.files
    optimizer = torch.optim.SGD(model.parameters(), 1e-5)
    micro = options.batch // model.accumulation
    loader = torch.utils.data.DataLoader(torch.arange(options.steps * options.batch), micro)
    own.with_suffix(".ready").touch()
    while not own.with_name("go").exists():
        time.sleep(0.01)
    began = time.monotonic()
    job = anabranch.share(model, optimizer, loader, epochs=1, accumulation=model.accumulation, divisible=True)
    for _ in job.epochs():
        for index, examples in job.batches(numbered=True):
            until = time.monotonic() + options.example_s * len(examples)
            (model(examples) / model.accumulation).backward()
            if (index + 1) % model.accumulation == 0:
                optimizer.step()
                optimizer.zero_grad()
            time.sleep(max(0.0, until - time.monotonic()))
            with own.with_suffix(".steps").open("a") as file:
                file.write(f"{time.monotonic()} {len(examples)}\n")
    result = {"began": began, "ended": time.monotonic()}
    weights = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in model.parameters()))
    own.with_suffix(".json").write_text(json.dumps(result | {"weights": weights.hexdigest()}))


if __name__ == "__main__":
    main()
