"""Operations that differ between kinds of devices. CUDA, MPS and XPU are untested."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, NamedTuple

import torch

# The CPU and MPS allocators, and CUDA's libraries, raise a plain RuntimeError.
_NO_MEMORY = ("can't allocate memory", "not enough memory", "out of memory", "Invalid buffer size", "_ALLOC_FAILED")


def is_out_of_memory(error: BaseException) -> bool:
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    return isinstance(error, RuntimeError) and any(words in str(error) for words in _NO_MEMORY)


def accelerators(tensors: Iterable[torch.Tensor]) -> set[torch.device]:
    """Return the devices of these tensors, except the CPU."""
    return {tensor.device for tensor in tensors if not tensor.is_cpu}


class Memory(NamedTuple):
    """The usable, allocated and peak memory of one device, in bytes."""

    usable: int  # by this process, including those that it holds
    allocated: int
    peak: int


def memory_of(device: torch.device) -> Memory | None:
    """Return None if the device does not tell."""
    module: Any = torch.get_device_module(device)
    try:
        free, total = module.mem_get_info(device)
        fraction = getattr(module, "get_per_process_memory_fraction", lambda _: 1.0)(device.index)
        usable = min(free + module.memory_reserved(device), int(fraction * total))
        return Memory(usable, module.memory_allocated(device), module.max_memory_allocated(device))
    except AttributeError, RuntimeError:
        return None


@contextmanager
def forked_rng(tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    """Restore the generators of the CPU and of these tensors' devices. A bare `fork_rng` initializes every GPU."""
    with ExitStack() as stack:
        stack.callback(torch.set_rng_state, torch.get_rng_state())
        for device in accelerators(tensors):
            stack.enter_context(torch.random.fork_rng([device.index or 0], device_type=device.type))
        yield


def upload(host: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Queue a copy on the current stream. The caller keeps `host` alive until it next waits for the device."""
    if device.type == "cuda":
        with torch.cuda.device(device):
            host = host.pin_memory()  # Torch does not reuse pinned memory until its copies have finished.
    return host.to(device, non_blocking=True)


@cache
def _download_stream(device: torch.device) -> Any:
    """Torch hands out the streams of each priority in turn, and captures graphs on one of the default priority."""
    cuda: Any = torch.cuda
    return cuda.Stream(device, priority=-1)


def deferred_download(tensor: torch.Tensor) -> Callable[[], torch.Tensor]:
    """Return a function with which any thread can fetch `tensor`, once the work queued so far has finished."""
    device = tensor.device
    if device.type in ("mps", "xpu"):  # Copies from a second thread are not known to be safe there.
        tensor = tensor.cpu()
    if device.type != "cuda":
        return tensor.cpu
    cuda: Any = torch.cuda
    stream = _download_stream(device)
    ready = cuda.current_stream(device).record_event(cuda.Event(blocking=True))

    def download() -> torch.Tensor:
        # The current device and stream are per thread. A side stream avoids queueing behind later training steps.
        with cuda.device(device), cuda.stream(stream):
            ready.synchronize()
            # The copy blocks this thread, so `tensor` outlives it and needs no `record_stream`.
            return torch.empty_like(tensor, device="cpu", pin_memory=True).copy_(tensor)

    return download
