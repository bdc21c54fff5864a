"""The checks `stall` and `codecs`: `python -m anabranch.commands.gpu_check.timings CHECK DEVICE SIZE`.

They time the training thread's work without a server, and raise `AnabranchError` if the device computes wrongly.
"""

from __future__ import annotations

import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from statistics import median
from typing import get_args

import numpy as np
import torch

from anabranch.commands.gpu_check.bench import GPTS, Figures, ratio
from anabranch.commands.gpu_check.runs import save_result
from anabranch.errors import AnabranchError
from anabranch.frontends.task_runner.fit import make_current
from anabranch.merge.codecs import Codec, decode, encode
from anabranch.model import Float32
from anabranch.queue.protocol.messages import Call, Verdict
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.updates.ledger import Ledger
from anabranch.workers.member.updates.outgoing import DeclinedCall, Outgoing
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.member.versions.adoption import adoption_of
from anabranch.workers.model.devices import is_out_of_memory
from anabranch.workers.model.packed_store import PackedStore
from anabranch.workers.model.store_choice import verify
from anabranch.workers.model.tensors import layout_of
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.tasks.gpt import GPTTask

WARM_UP = 3  # steps that are not timed
ROUNDING = 2.0**-8  # the relative error of a codec with 16 bits
SMALLEST_FP16 = 2.0**-24
GROUP_ERRORS = {"int8": 0.51 / 127, "int4": 0.51 / 7}  # relative to the largest element of a group


@dataclass(frozen=True)
class Timer:
    """Times a function on a device, including the work that it has queued there."""

    device: torch.device
    repeats: int

    def seconds(self, work: Callable[[], object]) -> float:
        """The time from an idle device until it is idle again."""
        wait = torch.get_device_module(self.device).synchronize
        wait()
        began = time.perf_counter()
        work()
        wait()
        return time.perf_counter() - began

    def median_s(self, work: Callable[[], object]) -> float:
        self.seconds(work)  # The first run allocates and compiles.
        return median(self.seconds(work) for _ in range(self.repeats))


class Training:
    """A model of the task `gpt` on a device, whose training steps a GPU check times."""

    def __init__(self, timer: Timer, spec: RunSpec, size: str) -> None:
        self.timer = timer
        self.spec = spec
        self._task = GPTTask(GPTS[size])
        self.model = self._task.build_model(timer.device)
        self.layout = layout_of(spec, self.model, {})
        self._optimizer = self._task.build_optimizer(self.model)
        self._batches = self._task.batches(0, "gpu-check")

    def step(self) -> None:
        torch.autograd.backward(self._task.loss(self.model, next(self._batches).to(self.timer.device)))
        self._optimizer.step()
        self._optimizer.zero_grad()


def stall(timer: Timer, size: str) -> Figures:
    """How long step boundaries hold up training. Each interval of H/P steps has one snapshot and one adoption."""
    spec = parse_spec({"workers": {"codec": "bf16"}})  # What int4 rounds away would stay in the parameters.
    try:
        figures = _stalls(Training(timer, spec, size))
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        figures = {"fits": False}
    return {"fragments": spec.rounds.fragments, "interval_steps": spec.rounds.interval_steps, "size": figures}


def _stalls(training: Training) -> Figures:
    """Measure how long the synchronization interrupts the training, compared with the time of its steps."""
    for _ in range(WARM_UP):
        training.step()
    step_s = training.timer.median_s(training.step)

    def described(seconds: dict[str, float], stall_s: float) -> Figures:
        share = ratio(stall_s, stall_s + training.spec.rounds.interval_steps * step_s)
        return {f"{name}_ms": round(1000 * value, 3) for name, value in seconds.items()} | {
            "share_of_training": share
        }

    count = sum(parameter.numel() for parameter in training.model.parameters())
    figures: Figures = {"fits": True, "parameters": count, "step_ms": round(1000 * step_s, 3)}
    for key, offload in (("base_on_device", False), ("base_offloaded", True)):
        seconds = Float32Path(training, offload_base=offload).measure()
        stall_s = seconds["snapshot"] + seconds["adopt"]
        figures[key] = described(seconds, stall_s) | {"share_of_step": ratio(stall_s, step_s)}
    seconds = _packed_path(training)
    return figures | {"packed": described(seconds, sum(seconds.values()))}


def _packed_path(training: Training) -> dict[str, float]:
    """Check and time the default path, which quantizes and applies one fragment on the device."""
    verify(training.timer.device)
    store = PackedStore(training.model, training.layout)
    version = PackedVersion(encode("bf16", store.initial(0)), b"0")
    store.load_packed(0, version)
    training.step()
    expected = encode("int4", store.delta(0))
    update = store.quantize(0)
    training.step()  # As in a run, another thread fetches the update while the device trains.
    with ThreadPoolExecutor(1) as pool:
        if pool.submit(update.data).result() != expected:
            raise AnabranchError("an update that was quantized on the device differs from the host's")
    unchanged = replace(version, since=b"0", differences=(encode("int4", np.zeros(update.size, np.float32)),))
    return {
        "snapshot": training.timer.median_s(lambda: store.quantize(0)),
        "carry": training.timer.median_s(lambda: store.rebase_packed(0, unchanged, [update])),
    }


class Float32Path:
    """Times a real learner's float32 synchronization, with calls and versions made here instead of by a server."""

    def __init__(self, training: Training, *, offload_base: bool) -> None:
        self._training = training
        settings = training.spec.workers
        self._store = TorchStore(training.model, training.layout, offload_base=offload_base)
        self._ledger = Ledger(len(training.layout.fragments))
        self._learner = Learner(self._store, adoption_of(settings), self._ledger, settings.codec)
        self._bases: dict[int, Float32] = {}
        self._sent: list[Outgoing | DeclinedCall] = []

    def measure(self) -> dict[str, float]:
        """Return the median seconds of each kind of boundary."""
        count = len(self._training.layout.fragments)
        ledger = self._ledger
        for fragment in range(count):
            self._adopt(fragment)
        taken = defaultdict(list)
        for fragment in (number % count for number in range(self._training.timer.repeats + 1)):
            self._step()
            taken["snapshot"].append(self._snapshot(fragment))
            base = ledger.version(fragment)
            tokens = ledger.tokens_since_base(fragment)
            ledger.record_outcome(Verdict(incarnation=1, fragment=fragment, base=base, applied=True, tokens=tokens))
            taken["adopt"].append(self._adopt(fragment))
            self._step()
            taken["carry"].append(self._adopt(fragment, carried=True))
            taken["idle"].append(self._boundary())
        return {name: median(seconds[1:]) for name, seconds in taken.items()}

    def _step(self) -> None:
        self._training.step()
        self._ledger.step(1)

    def _adopt(self, fragment: int, *, carried: bool = False) -> float:
        """Offer the current parameters as a new version. Work that was not merged must be `carried` over to it."""
        live = self._store.initial(fragment)
        theta = decode("fp32", encode("fp32", live), live.size)  # It is read-only, like a download.
        expected = theta + (live - self._bases[fragment]) if carried else theta
        version = self._ledger.version(fragment) + 1
        self._learner.offer(NewVersion(fragment, version, version.to_bytes(32, "big"), theta))
        seconds = self._boundary()
        found = self._store.initial(fragment)
        if carried:
            is_right = np.allclose(found, expected, rtol=1e-5, atol=1e-6)
        else:
            is_right = np.array_equal(found, expected)
        if self._ledger.version(fragment) != version or not is_right:
            raise AnabranchError(f"fragment {fragment} differs from the version that it should have adopted")
        self._bases[fragment] = theta
        return seconds

    def _snapshot(self, fragment: int) -> float:
        """Time the step boundary that answers a call for this fragment, and verify its update."""
        self._sent.clear()
        base = self._ledger.version(fragment)
        self._learner.call(Call(round=1, fragment=fragment, timeline="", base=base, called=[1]))
        seconds = self._boundary()
        expected = self._bases[fragment] - self._store.initial(fragment)
        match self._sent:
            case [Outgoing() as answer] if expected.any():
                if np.allclose(answer.encoded.as_sent(), expected, rtol=ROUNDING, atol=1e-12):
                    return seconds
        raise AnabranchError(f"the update of fragment {fragment} is not what training has changed")

    def _boundary(self) -> float:
        return self._training.timer.seconds(lambda: self._learner.boundary(None, self._sent.append))


def codecs(timer: Timer, size: str) -> Figures:
    """The speed from the device into each codec and back, in GB/s of float32 and relative to a plain copy."""
    flat = torch.randn(1 << 18 if size == "tiny" else 1 << 24, device=timer.device)
    host = flat.cpu()

    def speed(work: Callable[[], object]) -> float:
        return flat.nbytes / timer.median_s(work) / 1e9

    down = speed(lambda: flat.to("cpu", copy=True))
    up = speed(lambda: host.to(timer.device, copy=True))

    def measured(codec: Codec) -> Figures:
        data = encode(codec, host.numpy())

        def decoded() -> torch.Tensor:
            return torch.from_numpy(np.require(decode(codec, data, len(flat)), requirements=["W"])).to(timer.device)

        if codec == "fp16":
            absolute = SMALLEST_FP16
        else:
            absolute = GROUP_ERRORS.get(codec, 0.0) * float(flat.abs().max())
        if not torch.allclose(decoded(), flat, rtol=0.0 if codec == "fp32" else ROUNDING, atol=absolute):
            raise AnabranchError(f"{codec}: the decoded tensor differs from the encoded one")
        encoding = speed(lambda: encode(codec, flat.cpu().numpy()))
        decoding = speed(decoded)
        return {
            "encode_gb_per_s": round(encoding, 2),
            "decode_gb_per_s": round(decoding, 2),
            "encode_of_copy": ratio(encoding, down),
            "decode_of_copy": ratio(decoding, up),
        }

    if flat.is_cuda:
        pinned = torch.empty(len(flat), pin_memory=True)
    else:
        pinned = None
    return {
        "elements": len(flat),
        "copy_to_host_gb_per_s": round(down, 2),
        "copy_to_device_gb_per_s": round(up, 2),
        "pinned_of_copy": None if pinned is None else ratio(speed(lambda: pinned.copy_(flat)), down),
        "cast_on_device_of_copy": ratio(speed(lambda: flat.bfloat16().to("cpu", copy=True)), down),
        "codecs": {codec: measured(codec) for codec in get_args(Codec)},
    }


def main(check: str, wish: str, size: str) -> Figures:
    device = torch.device(wish)
    make_current(device)
    torch.manual_seed(0)
    return {"stall": stall, "codecs": codecs}[check](Timer(device, 3 if size == "tiny" else 15), size)


if __name__ == "__main__":
    save_result(main(*sys.argv[1:]))
