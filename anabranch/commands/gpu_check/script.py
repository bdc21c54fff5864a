"""The check's training scripts: `python -m anabranch.commands.gpu_check.script KIND DEVICE SIZE STEPS`.

All learn a noisy mapping of tokens. The kind `island` runs under torchrun, until its run stops. The kind `probe` only
describes the device, and times a step.
"""

from __future__ import annotations

import hashlib
import os
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import cycle, pairwise
from statistics import median
from typing import Any

import torch
from torch.utils.data import DataLoader, StackDataset

import anabranch
from anabranch.commands.gpu_check.runs import meet_the_others, save_result
from anabranch.errors import UsageError
from anabranch.frontends.task_runner.fit import choose_device, describe, make_current
from anabranch.queue.client.url import URL_VARIABLE
from anabranch.workers.model.devices import memory_of
from anabranch.workers.model.exact_parameters import choose_exact

BATCH = 32
VOCABULARY = 32
NOISE = 0.2  # the share of random labels, which gives the loss a floor
WARM_UP = 10  # steps that are not timed
SIZES = {"toy": (128, 2, 64), "full": (1024, 8, 256)}  # width, layers, tokens per example

Observer = Callable[[int], None]  # It gets the size of each batch that is trained.


class Model(torch.nn.Module):
    """The small language model that `anabranch gpu-check` trains."""

    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(VOCABULARY, width)
        self.head = torch.nn.Linear(width, VOCABULARY)
        self.layers = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(layers))

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor | None = None) -> dict[str, torch.Tensor]:
        hidden = self.embedding(input_ids)
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh() / len(self.layers)
        if labels is None:
            return {"logits": self.head(hidden)}
        return {"loss": _loss_of(self.head(hidden), labels)}


def _loss_of(logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


def examples(count: int, length: int) -> Any:
    """Return a random dataset in which each label is a fixed function of its token, apart from some noise."""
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


def as_unchanged_loop(model: Any, optimizer: Any, data: Any, device: torch.device, observe: Observer) -> None:
    """A loop that never mentions Anabranch. Only CUDA gets generated kernels, which need a compiler elsewhere."""
    is_cuda = device.type == "cuda"
    loader = DataLoader(data, BATCH, shuffle=True, pin_memory=is_cuda)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(loader))
    compiled: Any = torch.compile(model, backend="inductor" if is_cuda else "eager")
    scaler = torch.amp.GradScaler(device.type, init_scale=1024.0)
    for number, batch in enumerate(loader):
        if number == 1:  # The script has joined its job in its first step.
            meet_the_others()
        with torch.autocast("cuda", torch.float16) if is_cuda else nullcontext():
            # A compiled loss would keep the batches whole.
            loss = _loss_of(compiled(batch["input_ids"].to(device))["logits"], batch["labels"].to(device))
        # Only the backward pass of a real batch reaches the weights.
        with model.head.bias.register_hook(partial(_observe_backward, observe, len(batch["labels"]))):
            scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        scheduler.step()
    model.eval()


def _observe_backward(observe: Observer, size: int, _: torch.Tensor) -> None:
    observe(size)


def with_trainer(model: Any, optimizer: Any, data: Any, device: torch.device) -> None:
    from transformers import Trainer, TrainingArguments

    os.environ["ACCELERATE_TORCH_DEVICE"] = str(device)
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder,
            per_device_train_batch_size=BATCH,
            num_train_epochs=1,
            use_cpu=device.type == "cpu",
            dataloader_pin_memory=device.type == "cuda",
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        Trainer(model, arguments, train_dataset=data, optimizers=(optimizer, None)).train()


def as_island(kind: str, size: str, steps: int) -> None:
    """One rank of a worker whose model FSDP2 shards over GPUs, or over processes on the CPU."""
    from torch.distributed.fsdp import fully_shard

    warnings.filterwarnings("ignore", ".*returned a view tensor")  # The model changes no output in place.
    rank = int(os.environ["LOCAL_RANK"])
    if kind == "cuda":
        device = torch.device("cuda", rank)
    else:
        device = torch.device("cpu")
    make_current(device)
    torch.distributed.init_process_group("nccl" if kind == "cuda" else "gloo")
    mesh = torch.distributed.device_mesh.init_device_mesh(kind, (torch.distributed.get_world_size(),))
    torch.manual_seed(rank)  # The run has to make the ranks' parameters agree.
    width, layers, length = SIZES[size]
    model = Model(width, layers).to(device)
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), 0.4 / width)
    with anabranch.join(os.environ[URL_VARIABLE], model, optimizer, name="island") as session:
        for batch in session.batches(cycle(DataLoader(examples(steps * BATCH, length), BATCH // 4))):
            loss = model(**{name: values.to(device) for name, values in batch.items()})["loss"]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(tokens=batch["labels"].numel(), loss=loss.detach())
    torch.distributed.destroy_process_group()


def _description(device: torch.device) -> dict[str, Any]:
    if device.type == "cuda":
        memory = torch.cuda.get_device_properties(device).total_memory
    else:
        memory = None
    return {
        "device": str(device),
        "name": describe(device),
        "memory_gb": memory and round(memory / 1e9, 1),
        "gpus": torch.cuda.device_count(),
        "torch": torch.__version__,
        "cuda": torch.version.cuda,
    }


def _step_s(model: Model, batch: dict[str, torch.Tensor]) -> float:
    began = time.monotonic()
    loss = model(**batch)["loss"]
    loss.backward()
    loss.item()
    return time.monotonic() - began


def main(kind: str, wish: str, size: str, steps: int) -> dict[str, Any]:
    """Run the script of this kind on the device that `wish` names, and return its figures."""
    try:
        device = choose_device(wish)
        make_current(device)
    except UsageError as error:
        return {"refusal": str(error)}
    torch.manual_seed(0)
    width, layers, length = SIZES["toy" if device.type == "cpu" else size]
    model = Model(width, layers).to(device)
    data = examples(steps * BATCH, length)
    device = model.head.weight.device
    heldout = {name: values.to(device) for name, values in examples(BATCH, length).datasets.items()}
    count = sum(parameter.numel() for parameter in model.parameters())
    if kind == "probe":
        step_s = min(_step_s(model, heldout) for _ in range(3))
        return _description(device) | {"parameters": count, "step_s": step_s}
    shapes: set[int] = set()
    times: list[float] = []

    def observe(size: int) -> None:
        shapes.add(size)
        times.append(time.monotonic())  # Copying the batch has waited for the previous step.

    def before_forward(_: object, inputs: tuple[torch.Tensor]) -> None:
        if torch.is_grad_enabled():
            if not times:
                meet_the_others()
            observe(len(inputs[0]))

    optimizer = torch.optim.AdamW(model.parameters(), 0.4 / width)
    if kind in ("turns", "slices"):
        as_unchanged_loop(model, optimizer, data, device, observe)
    else:
        model.embedding.register_forward_pre_hook(before_forward)
        {"share": with_share, "trainer": with_trainer}[kind](model, optimizer, data, device)
    memory = memory_of(device)
    seconds = [end - start for start, end in pairwise(times[WARM_UP:])] or [0.0]
    with torch.no_grad():
        return {
            "loss": model(**heldout)["loss"].item(),
            "weights": hashlib.sha256(
                b"".join(parameter.cpu().numpy().tobytes() for parameter in model.parameters())
            ).hexdigest(),
            "usual_ms": 1000 * median(seconds),
            "mean_ms": 1000 * sum(seconds) / len(seconds),
            "peak_mb": None if memory is None else memory.peak / 1e6,
            "parameters": count,
            "exact_parameters": sum(model.get_parameter(name).numel() for name in choose_exact(model)),
            "shapes": sorted(shapes),
            "batches": len(times),
        }


if __name__ == "__main__":
    if sys.argv[1] == "island":
        as_island(sys.argv[2], sys.argv[3], int(sys.argv[4]))
    else:
        save_result(main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])))
