"""Operations that differ between kinds of devices. CUDA, MPS and XPU are untested."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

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


@contextmanager
def forked_rng(tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    """Restore the generators of the CPU and of these tensors' devices. A bare `fork_rng` initializes every GPU."""
    with ExitStack() as stack:
        stack.callback(torch.set_rng_state, torch.get_rng_state())
        for device in accelerators(tensors):
            stack.enter_context(torch.random.fork_rng([device.index or 0], device_type=device.type))
        yield
