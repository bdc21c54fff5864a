"""The Trainer script of `exchange.py`. Its argument is an `Order` as JSON, and `PLACE` numbers its workers from 0."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import psutil
import torch
from torch._C._distributed_c10d import FileStore, ProcessGroupGloo

from anabranch.engines.lockstep.pace import StepPace
from anabranch.engines.lockstep.replica import Replica, TrainedPart
from anabranch.queue.protocol.messages import Deal, GradientCodec, StepSum

TENSORS = 50
PART = 4  # examples of each worker
EXAMPLES_PER_S = 400.0  # All workers report this speed, so that their parts stay equal.
WARM_UP = 5  # exchanges, in which the host settles on a codec
STEPS = 10_000  # `exchange.py` ends the job once it has the timings.
EPOCH_STEPS = 200
JOINING_STEP_S = 0.5  # Until all workers have joined, the others leave them the cores.
BARRIER_TIMEOUT = timedelta(seconds=120)


class Order(NamedTuple):
    folder: str  # that all workers share
    workers: int
    parameters: int
    exchanges: int
    reductions: int
    codec: GradientCodec | None  # None leaves the choice to the host.
    host_pid: int

    def result_path(self, rank: int) -> Path:
        return Path(self.folder, f"{rank}.json")


class Timings(NamedTuple):
    """What one worker has measured. The CPU times are means per exchange."""

    codecs: list[str]
    exchanges_s: list[float]
    float32_s: list[float]
    bfloat16_s: list[float]
    own_cpu_s: float
    host_cpu_s: float
    servers_cpu_s: float


class Model(torch.nn.Module):
    """Its gradient is dense and random, and costs little more than writing it."""

    def __init__(self, parameters: int) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(parameters // TENSORS) for _ in range(TENSORS))
        self.direction = torch.randn(parameters // TENSORS)

    def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        output = torch.stack([weight @ self.direction for weight in self.weights]).mean() / len(self.direction)
        return {"loss": (output - labels).square().mean()}


class Stopwatch:
    """Times Gloo, and then each exchange from `Replica.send` until `Replica.apply` has stored the sum.

    The workers meet before and after each one, so that no script's computation takes the cores meanwhile.
    """

    def __init__(self, order: Order, rank: int) -> None:
        self._order = order
        self._rank = rank
        store = FileStore(f"{order.folder}/meeting", order.workers)
        self._group: Any = ProcessGroupGloo(store, rank, order.workers, BARRIER_TIMEOUT)
        self._reductions_s = [self._time_gloo(dtype) for dtype in (torch.float32, torch.bfloat16)]
        self._began: tuple[float, float] | None = None  # the present exchange, by the clock and in CPU time
        self._exchanges: list[tuple[str, float, float]] = []  # each one's codec, duration and CPU time
        self._host_began_s = 0.0, 0.0

    def _time_gloo(self, dtype: torch.dtype) -> list[float]:
        """Like an exchange, and like DDP's hook for bfloat16, this begins and ends with a gradient in float32."""
        gradient = torch.ones(self._order.parameters)
        seconds = []
        for _ in range(self._order.reductions):
            self._group.barrier().wait()
            began = time.perf_counter()
            values = gradient.to(dtype)
            self._group.allreduce([values]).wait()
            gradient.copy_(values)
            seconds.append(time.perf_counter() - began)
        return seconds

    def _host_cpu_s(self) -> tuple[float, float]:
        """Return the CPU time of the host's own process, and that of its servers."""
        host = psutil.Process(self._order.host_pid)
        own, *servers = (sum(one.cpu_times()[:2]) for one in [host, *host.children(recursive=True)])
        return own, sum(servers)

    def send(self, replica: Replica, usual: Callable[..., None], deal: Deal, trained: TrainedPart) -> None:
        if len(deal.parts) < self._order.workers:
            time.sleep(JOINING_STEP_S)
        elif not all(deal.parts):
            raise RuntimeError(f"a worker sends no gradient, since the parts are {deal.parts}")
        elif self._began is None:
            self._group.barrier().wait()
            self._began = time.perf_counter(), time.process_time()
        usual(replica, deal.model_copy(update={"codec": self._order.codec or deal.codec}), trained)

    def apply(self, replica: Replica, usual: Callable[..., bool], total: StepSum, step: int) -> bool:
        is_applied = usual(replica, total, step)
        if is_applied and self._began is not None:
            codec = total.claims[0].codec if total.claims else ""
            self._exchanges.append(
                (codec, time.perf_counter() - self._began[0], time.process_time() - self._began[1])
            )
            self._began = None
            self._group.barrier().wait()
            if len(self._exchanges) == WARM_UP:
                self._host_began_s = self._host_cpu_s()
            elif len(self._exchanges) == WARM_UP + self._order.exchanges:
                self._save()
        return is_applied

    def _save(self) -> None:
        count = self._order.exchanges
        codecs, exchanges_s, cpu_s = zip(*self._exchanges[WARM_UP:], strict=True)
        host_s, servers_s = (now - then for now, then in zip(self._host_cpu_s(), self._host_began_s, strict=True))
        float32_s, bfloat16_s = self._reductions_s
        timings = Timings(
            sorted(set(codecs)),
            list(exchanges_s),
            float32_s,
            bfloat16_s,
            sum(cpu_s) / count,
            host_s / count,
            servers_s / count,
        )
        path = self._order.result_path(self._rank)
        draft = path.with_suffix(".new")
        draft.write_text(json.dumps(timings))
        draft.rename(path)


def _intercepted(name: str, timed: Callable[..., Any]) -> AbstractContextManager[object]:
    """Let a method of `Replica` call `timed`, which gets the replica and the usual method before the arguments."""
    usual = getattr(Replica, name)
    return patch.object(Replica, name, lambda replica, *arguments: timed(replica, usual, *arguments))


def main(order: Order, rank: int) -> None:
    import transformers  # `exchange.py` imports this module, and needs no trainer.

    torch.manual_seed(0)
    model = Model(order.parameters)
    batch = PART * order.workers
    arguments = transformers.TrainingArguments(
        f"{order.folder}/output",
        max_steps=STEPS,
        per_device_train_batch_size=batch,
        optim="sgd",
        max_grad_norm=0.0,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    examples = [{"labels": label} for label in torch.randn(EPOCH_STEPS * batch)]
    trainer = transformers.Trainer(model, arguments, train_dataset=examples)
    stopwatch = Stopwatch(order, rank)
    with (
        _intercepted("send", stopwatch.send),
        _intercepted("apply", stopwatch.apply),
        patch.object(Replica, "sending_early", lambda *_: nullcontext()),  # Gloo gets a finished gradient too.
        patch.object(StepPace, "speeds", lambda _: (EXAMPLES_PER_S, EXAMPLES_PER_S)),
    ):
        trainer.train()


if __name__ == "__main__":
    main(Order(*json.loads(sys.argv[1])), int(os.environ["PLACE"]))
