"""Device selection, memory estimates, throughput logging and batch-size tuning. CUDA, MPS and XPU are untested."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch

from anabranch._util.values import brief, size_text
from anabranch.errors import UsageError
from anabranch.merge.codecs import encoded_bytes
from anabranch.spec import WorkersSpec
from anabranch.workers.common.unused_gpu import warn_of_unused_gpu
from anabranch.workers.model.devices import forked_rng, is_out_of_memory
from anabranch.workers.model.tensors import trainable
from anabranch.workers.muon import Muon
from anabranch.workers.tasks.base import SharedTask
from anabranch.workers.tasks.gradients import compute_gradients

_ORDER = ("cuda", "mps", "xpu")


def prepare_device(wish: str, threads: int | None) -> tuple[torch.device, str]:
    """Apply `--device` and `--threads`, and log the result. Return the main device and a description of all."""
    devices = choose_devices(wish)
    first = devices[0]
    make_current(first)
    if threads is not None or first.type == "cpu":
        torch.set_num_threads(threads or 1)
    if first.type == "cpu" and wish in ("auto", "all"):
        warn_of_unused_gpu("--device cpu silences this warning")
    counts = Counter(map(describe, devices))
    words = ", ".join(name if count == 1 else f"{count} × {name}" for name, count in counts.items())
    log.info("device: %s (--device %s, torch %s)", words, wish, torch.__version__)
    if wish == "auto" and (count := len(choose_devices("all"))) > 1:
        log.info("this machine has %d GPUs; `anabranch worker --device all` trains on all of them", count)
    return first, words


def choose_devices(wish: str) -> list[torch.device]:
    """Resolve `--device`, where `all` means every device of the kind that `auto` picks."""
    first = choose_device("auto" if wish == "all" else wish)
    if wish != "all" or first.type == "cpu":
        return [first]
    return [torch.device(first.type, index) for index in range(getattr(torch, first.type).device_count())]


def choose_device(wish: str = "auto") -> torch.device:
    """Resolve `--device`. `auto` picks the first available of cuda, mps, xpu and cpu."""
    if wish == "auto":
        return torch.device(next((kind for kind in _ORDER if _available(kind)), "cpu"))
    try:
        device = torch.device(wish)
    except RuntimeError:
        raise UsageError(
            f"--device {wish!r}: unknown; allowed: auto, cpu, {', '.join(_ORDER)}, cuda:0 …, all"
        ) from None
    if device.type != "cpu" and not _available(device.type):
        have = ", ".join(["cpu", *(kind for kind in _ORDER if _available(kind))])
        raise UsageError(f"--device {wish!r}: torch {torch.__version__} does not see one here; available: {have}")
    return device


def make_current(device: torch.device) -> None:
    """Check a numbered device and select it, so that libraries do not allocate on device 0."""
    if device.type == "cpu" or device.index is None:
        return
    backend = getattr(torch, device.type)
    if not 0 <= device.index < (count := backend.device_count()):
        have = ", ".join(["cpu", *(f"{device.type}:{index}" for index in range(count))])
        raise UsageError(f"--device '{device}': this machine has no such device; available: {have}")
    if hasattr(backend, "set_device"):  # MPS has only one device.
        backend.set_device(device.index)


def describe(device: torch.device) -> str:
    """Describe the device in words, for the status page."""
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    if device.type == "cpu":
        return f"{device.type}, {torch.get_num_threads()} thread"
    return device.type


def _available(kind: str) -> bool:
    if kind == "mps":
        return torch.backends.mps.is_available()
    backend = getattr(torch, kind, None)
    return backend is not None and hasattr(backend, "is_available") and bool(backend.is_available())


log = logging.getLogger("anabranch.worker")

BASE_BYTES = 4  # per parameter: a float32 base, or a packed one with room for updates in flight
PACKED_BASE_BYTES = 2
STATE_BYTES = 8  # per parameter: two float32 averages of Adam and its relatives
PROBE_S = 0.5  # per batch size
LONGEST_S = 60.0  # for all of them
GAIN = 1.05  # speedup required to prefer a larger batch
_MEASURED_STEPS = 20


def memory_needed(
    model: torch.nn.Module,
    settings: WorkersSpec,
    optimizer: torch.optim.Optimizer | None = None,
    *,
    offload_base: bool = False,
    packed: bool = False,
) -> str:
    """Summarize memory use without activations. Optimizers other than Muon are assumed to be Adam-sized."""
    trained = sum(parameter.numel() for _, parameter in trainable(model))
    model_bytes = sum(tensor.numel() * tensor.element_size() for tensor in [*model.parameters(), *model.buffers()])
    gradients = sum(parameter.numel() * parameter.element_size() for _, parameter in trainable(model))
    if isinstance(optimizer, Muon):
        state = optimizer.state_bytes
    else:
        state = STATE_BYTES * trained
    if offload_base:
        extra = 0
    elif packed:
        extra = PACKED_BASE_BYTES
    else:
        extra = BASE_BYTES
    where = "on the host" if offload_base else "on the device"
    copies = []  # the contribution in flight, and the base for the next difference
    if settings.adoption == "rebase":
        copies.append(settings.codec)
    if settings.whole != settings.broadcast:
        copies.append(settings.whole)
    held = sum(encoded_bytes(codec, trained) for codec in copies) / max(1, trained)
    if copies:
        kept = f", and {brief(held)} on the host for transfers"
    else:
        kept = ""
    return (
        f"{trained:,} parameters are synchronized: model {size_text(model_bytes)}, gradients {size_text(gradients)}, "
        f"optimizer about {size_text(state)}; Anabranch adds {extra} bytes per parameter "
        f"({size_text(extra * trained)}): the base of adoption {settings.adoption!r} is {where}{kept}"
    )


class Speedometer:
    """Logs the training throughput once."""

    def __init__(self) -> None:
        self._steps = 0
        self._tokens = 0
        self._began = 0.0

    def step(self, tokens: int) -> None:
        """After a step; the first one (compilation, warm-up) does not count."""
        self._steps += 1
        if self._steps == 1:
            self._began = time.monotonic()
        elif self._steps <= _MEASURED_STEPS + 1:
            self._tokens += tokens
            if self._steps == _MEASURED_STEPS + 1:
                spent_s = time.monotonic() - self._began
                log.info("training at %s tokens/s", f"{self._tokens / max(spent_s, 1e-9):,.0f}")


def choose_batch(task: SharedTask, model: torch.nn.Module, wish: str | None, *, offload_base: bool = False) -> int:
    """Resolve `--batch`. `auto` probes for the fastest size that fits, and leaves the model unchanged."""
    if wish is None:
        return task.batch
    if wish.isdecimal() and int(wish) > 0:
        return int(wish)
    if wish != "auto":
        raise UsageError(f"--batch {wish!r}: expected a number of items per step, or auto")
    # Save only tensors that a step can change: frozen weights are large, and quantized ones cannot be reloaded.
    changed = [*((name, p) for name, p in model.named_parameters() if p.requires_grad), *model.named_buffers()]
    kept = {name: value.detach().cpu().clone() for name, value in changed}
    # Occupy the memory that the session will hold during steps. Its work between steps reuses that of the gradients.
    each = 1 if offload_base else BASE_BYTES  # Updates in flight stay on the device in either case.
    reserved = [p.new_empty(each * p.numel(), dtype=torch.uint8) for _, p in trainable(model)]
    training = model.training
    with forked_rng(model.parameters()):
        best, speed = _best(_speeds(task, model.train()))  # Gradient checkpointing works only in training mode.
    model.train(training)
    del reserved
    model.load_state_dict(kept, strict=False)
    model.zero_grad(set_to_none=True)
    log.info("--batch auto: %d items per step, %s tokens/s", best, f"{speed:,.0f}")
    return best


def _best(speeds: Iterator[tuple[int, float]]) -> tuple[int, float]:
    """A larger batch only if it is clearly faster: at the same speed a smaller one learns more per token."""
    best: tuple[int, float] | None = None
    for batch, speed in speeds:
        if best is None or speed > GAIN * best[1]:
            best = batch, speed
        elif batch >= 4 * best[0]:
            break
    if best is None:
        raise UsageError("--batch auto: not even one item fits into this device's memory")
    return best


def _speeds(task: SharedTask, model: torch.nn.Module) -> Iterator[tuple[int, float]]:
    """(items, tokens/s) for 1, 2, 4 … items, until something does not fit."""
    optimizer = task.build_optimizer(model)
    shards = task.dataset()
    device = next(model.parameters()).device
    deadline = time.monotonic() + LONGEST_S
    items = 1
    while items <= len(shards) and time.monotonic() < deadline:
        try:
            batch = shards.batch(np.arange(items), 0).to(device)
            if hasattr(shards, "longest"):
                largest = shards.batch(shards.longest(items), 0).to(device)
            else:
                largest = batch
            _step(task, model, optimizer, largest)  # also the warm-up
            began = time.monotonic()
            steps = 0
            while steps == 0 or time.monotonic() - began < PROBE_S:
                _step(task, model, optimizer, batch)
                steps += 1
            yield items, steps * batch.tokens / (time.monotonic() - began)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            log.info("--batch auto: %d items do not fit", items)
            model.zero_grad(set_to_none=True)
            return
        items *= 2


def _step(task: SharedTask, model: torch.nn.Module, optimizer: torch.optim.Optimizer, batch: Any) -> None:
    loss = compute_gradients(task, model, batch)
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
    float(loss)  # waits for the device
