"""The check's training scripts: `python -m anabranch.commands.gpu_check.script KIND DEVICE SIZE STEPS`.

Both learn a noisy mapping of tokens. The kind `probe` only describes the device, and times a step.
"""

from __future__ import annotations

import hashlib
import os
import sys
import tempfile
import time
from itertools import pairwise
from statistics import median
from typing import Any

import torch
from torch.utils.data import DataLoader, StackDataset

import anabranch
from anabranch.commands.gpu_check.runs import meet_the_others, save_result
from anabranch.errors import UsageError
from anabranch.workers.model.devices import memory_of
from anabranch.workers.process.fit import choose_device, describe, make_current

BATCH, VOCABULARY = 32, 32
NOISE = 0.2  # the share of random labels, which gives the loss a floor
WARM_UP = 10  # steps that are not timed
SIZES = {"toy": (128, 2, 64), "full": (1024, 8, 256)}  # width, layers, tokens per example


class Model(torch.nn.Module):
    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.embedding, self.head = torch.nn.Embedding(VOCABULARY, width), torch.nn.Linear(width, VOCABULARY)
        self.layers = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(layers))

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        hidden = self.embedding(input_ids)
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh() / len(self.layers)
        return {"loss": torch.nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), labels.flatten())}


def examples(count: int, length: int) -> Any:
    tokens, random = torch.randint(VOCABULARY, (2, count, length))
    labels = torch.where(torch.rand(count, length) < NOISE, random, (5 * tokens + 1) % VOCABULARY)
    columns: dict[str, Any] = {"input_ids": tokens, "labels": labels}
    return StackDataset(**columns)


def with_share(model: Any, optimizer: Any, data: Any, device: torch.device) -> None:
    """A loop that never reads its loss."""
    loader = DataLoader(data, BATCH, shuffle=True, pin_memory=device.type == "cuda")
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(loader))
    job = anabranch.share(model, optimizer, loader, epochs=1, scheduler=scheduler, divisible=True)
    for _ in job.epochs():
        for batch in job.batches():
            model(**{name: values.to(device) for name, values in batch.items()})["loss"].backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()


def with_trainer(model: Any, optimizer: Any, data: Any, device: torch.device) -> None:
    from transformers import Trainer, TrainingArguments

    os.environ["ACCELERATE_TORCH_DEVICE"] = str(device)
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder, per_device_train_batch_size=BATCH, num_train_epochs=1, use_cpu=device.type == "cpu",
            dataloader_pin_memory=device.type == "cuda", save_strategy="no", report_to="none", disable_tqdm=True,
        )  # fmt: skip
        Trainer(model, arguments, train_dataset=data, optimizers=(optimizer, None)).train()


def _step_s(model: Model, batch: dict[str, torch.Tensor]) -> float:
    began = time.monotonic()
    (loss := model(**batch)["loss"]).backward()
    loss.item()
    return time.monotonic() - began


def main(kind: str, wish: str, size: str, steps: int) -> dict[str, Any]:
    try:
        make_current(device := choose_device(wish))
    except UsageError as error:
        return {"refusal": str(error)}
    torch.manual_seed(0)
    width, layers, length = SIZES["toy" if device.type == "cpu" else size]
    model, data = Model(width, layers).to(device), examples(steps * BATCH, length)
    device = model.head.weight.device
    heldout = {name: values.to(device) for name, values in examples(BATCH, length).datasets.items()}
    if kind == "probe":
        count, step_s = sum(one.numel() for one in model.parameters()), min(_step_s(model, heldout) for _ in range(3))
        shown = f"{describe(device)}, torch {torch.__version__}"
        return {"device": str(device), "shown": shown, "parameters": count, "step_s": step_s}
    shapes: set[int] = set()
    times: list[float] = []

    def note(_: object, inputs: tuple[torch.Tensor]) -> None:
        if torch.is_grad_enabled():
            if not times:
                meet_the_others()
            shapes.add(len(inputs[0]))
            times.append(time.monotonic())  # Copying the batch has waited for the previous step.

    model.embedding.register_forward_pre_hook(note)
    optimizer = torch.optim.AdamW(model.parameters(), 0.4 / width)
    {"share": with_share, "trainer": with_trainer}[kind](model, optimizer, data, device)
    memory, seconds = memory_of(device), [end - start for start, end in pairwise(times[WARM_UP:])] or [0.0]
    with torch.no_grad():
        return {
            "loss": model(**heldout)["loss"].item(),
            "weights": hashlib.sha256(
                b"".join(one.cpu().numpy().tobytes() for one in model.parameters())
            ).hexdigest(),
            "usual_ms": 1000 * median(seconds),
            "mean_ms": 1000 * sum(seconds) / len(seconds),
            "peak_mb": None if memory is None else memory.peak / 1e6,
            "shapes": sorted(shapes),
        }


if __name__ == "__main__":
    save_result(main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])))
