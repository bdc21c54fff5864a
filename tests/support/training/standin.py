"""A simulated accelerator, `standin:0` and `standin:1`, that counts transfers, host waits and memory.

Its tensors wrap CPU tensors. As on a GPU, an operation cannot mix devices, `.numpy()` fails, and reading a value or
copying without `non_blocking` waits for queued work. As on MPS, there is no float64. It has no streams or pinned
memory, so it cannot reveal races. `install` cannot be undone: call it only in a dedicated process.

`launch` stands for a step's kernels: they run in real time, one after the other, while the host moves on.
`environment` makes other processes install the device when they import torch.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections import Counter
from pathlib import Path

import torch
from torch.utils import backend_registration

aten = torch.ops.aten
_READS = (aten._local_scalar_dense, aten.equal, aten.nonzero, aten.masked_select)
CAPACITY = "STANDIN_BYTES"
AMPLE = 1 << 34  # bytes that a device without a limit reports


class Event:
    def __init__(self, enable_timing=False):
        self._at, self._is_timed = 0.0, enable_timing

    def record(self):
        self._at = max(backend.idle_at, time.monotonic())

    def query(self):
        return time.monotonic() >= self._at

    def elapsed_time(self, end):
        if not (self._is_timed and end.query()):
            raise RuntimeError("both events must be timed and complete")
        return 1000 * (end._at - self._at)


class Backend(backend_registration._DummyBackendModule):
    """The module `torch.standin`, with the counters."""

    Event = Event

    def __init__(self):
        self.held = Counter()  # bytes by device index
        self.allows_float64 = False
        self._storages = set()
        self.reset()

    def reset(self):
        self.capacity, self.peak, self.current = math.inf, self.held.total(), 0
        self.to_host = self.to_device = 0
        self.waits = Counter()  # by thread
        self.queued_s = self.now = 0.0  # A wait advances this simulated clock by the queued time.
        self.idle_at = 0.0
        self.generators_read = set()

    def launch(self, seconds):
        self.idle_at = max(self.idle_at, time.monotonic()) + seconds

    def synchronize(self, device=None):
        self.waits[threading.current_thread()] += 1
        self.now, self.queued_s = self.now + self.queued_s, 0.0
        if (busy_s := self.idle_at - time.monotonic()) > 0:
            time.sleep(busy_s)

    def mem_get_info(self, device):
        total = min(self.capacity, AMPLE)
        return total - self.memory_allocated(device), total

    def memory_allocated(self, device):
        return self.held[device.index or 0]

    memory_reserved = memory_allocated

    def max_memory_allocated(self, device):
        return self.peak

    def allocate(self, storage, index):
        if id(storage) in self._storages:
            return
        if self.held[index] + storage.nbytes() > self.capacity:
            raise torch.OutOfMemoryError(f"standin:{index} cannot allocate {storage.nbytes()} bytes")
        self._storages.add(id(storage))
        self.held[index] += storage.nbytes()
        self.peak = max(self.peak, self.held.total())
        weakref.finalize(storage, self._free, id(storage), index, storage.nbytes())

    def _free(self, key, index, size):
        self._storages.remove(key)
        self.held[index] -= size

    def for_lightning(self):
        """Return the arguments with which Lightning's Trainer uses this device."""
        from pytorch_lightning.accelerators import CPUAccelerator
        from pytorch_lightning.strategies import SingleDeviceStrategy

        accelerator = type("Standin", (CPUAccelerator,), {"setup_device": lambda *_: None})()
        return {"strategy": SingleDeviceStrategy("standin:0", accelerator)}

    def device_count(self):
        return 2

    def get_amp_supported_dtype(self):
        """Autocast is accepted but casts nothing."""
        return [torch.bfloat16, torch.float16]

    def set_device(self, index):
        self.current = index

    def get_rng_state(self, index):
        self.generators_read.add(index)

    def set_rng_state(self, state, index):
        """Random numbers come from the CPU's generator."""


backend = Backend()


class DeviceTensor(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, host, device):
        if host.dtype == torch.float64 and not backend.allows_float64:
            raise TypeError("standin does not support float64")
        device = torch.device("standin", backend.current if device.index is None else device.index)
        backend.allocate(host.untyped_storage(), device.index)
        self = cls._make_wrapper_subclass(
            cls, host.shape, host.stride(), host.storage_offset(), dtype=host.dtype, device=device
        )
        self.host = host
        return self

    def tolist(self):
        return self.cpu().tolist()

    def __repr__(self):
        return f"{self.host} on {self.device}"

    @classmethod
    def __torch_dispatch__(cls, op, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        tensors = []
        _map_tensors(tensors.append, (args, kwargs))
        own = {id(tensor.host): tensor for tensor in tensors if isinstance(tensor, cls)}
        target = kwargs.pop("device", None) or next(iter(own.values())).device
        if op is aten.copy_.default:
            _count_copy(args[1], args[0].device, *args[2:])
        elif op is aten._to_copy.default:
            _count_copy(args[0], target, kwargs.get("non_blocking", False))
        elif len({tensor.device for tensor in tensors if tensor.ndim or not tensor.is_cpu}) > 1:
            raise RuntimeError(f"{op} got tensors on different devices")
        elif op.overloadpacket in _READS:
            backend.synchronize()
        host_args, host_kwargs = _map_tensors(lambda one: one.host if isinstance(one, cls) else one, (args, kwargs))
        result = op(*host_args, **host_kwargs)
        if op is aten.copy_.default:
            return args[0]
        if target.type == "cpu":
            return result
        return _map_tensors(lambda host: own[id(host)] if id(host) in own else cls(host, target), result)


def _map_tensors(function, value):
    """Map the tensors among an operator's arguments or results. Torch's pytrees take longer than most operators."""
    if isinstance(value, torch.Tensor):
        return function(value)
    if isinstance(value, (list, tuple)):
        return type(value)([_map_tensors(function, item) for item in value])
    if isinstance(value, dict):
        return {key: _map_tensors(function, item) for key, item in value.items()}
    return value


def _count_copy(source, target, non_blocking=False):
    if source.device.type == target.type:
        return
    if source.is_cpu:
        backend.to_device += source.nbytes
    else:
        backend.to_host += source.nbytes
    if not non_blocking:
        backend.synchronize()


def _empty(size, stride=None, *, dtype=None, device=None, **_):
    host = torch.empty(size, dtype=dtype) if stride is None else torch.empty_strided(size, stride, dtype=dtype)
    host.untyped_storage().fill_(255)  # Uninitialized memory reads as NaN.
    return DeviceTensor(host, device)


def _copy_from(source, target, non_blocking=False):
    """`torch.tensor(..., device=...)` copies without dispatching to the tensor's class."""
    _count_copy(source, target.device, non_blocking)
    target.host.copy_(source)
    return target


def _with_float64(function):
    """Torch's gradient scaler inverts its scale in float64, and avoids that only on MPS."""

    def allowing(*arguments):
        backend.allows_float64 = True
        try:
            return function(*arguments)
        finally:
            backend.allows_float64 = False

    return allowing


def install(*, has_own_thread=False):
    """With `has_own_thread`, autograd runs the backward passes and their hooks in its own thread, as for a GPU."""
    torch.amp.GradScaler.unscale_ = _with_float64(torch.amp.GradScaler.unscale_)
    backend_registration._setup_privateuseone_for_python_backend("standin", backend)
    for name in ("aten::empty.memory_format", "aten::empty_strided"):
        torch.library.impl(name, "privateuseone", _empty)
    torch.library.impl("aten::_copy_from", "privateuseone", _copy_from)
    backend.autocast = torch.library.Library("_", "IMPL")
    backend.autocast.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    torch.autograd.set_multithreading_enabled(has_own_thread)
    # Accelerate calls this. A backend that is written in Python has no allocator for torch to ask.
    torch.accelerator.empty_cache = lambda: None
    os.environ["USE_HUB_KERNELS"] = "NO"  # Transformers refuses a device for which the hub has no kernels.
    backend.capacity = float(os.environ.get(CAPACITY, "inf"))


def environment(folder):
    """Return the variables with which torch finds the device, as it finds an installed plug-in."""
    (plugin := Path(folder, "standin-0.dist-info")).mkdir(parents=True, exist_ok=True)
    (plugin / "METADATA").write_text("Name: standin\nVersion: 0\n")
    (plugin / "entry_points.txt").write_text(f"[torch.backends]\nstandin = {__spec__.name}:install\n")
    return {"PYTHONPATH": os.pathsep.join([str(folder), str(Path(__file__).parents[3])])}


if __name__ == "__main__":  # Runs the command that follows with the device.
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(subprocess.call(sys.argv[1:], env=os.environ | environment(temporary)))
