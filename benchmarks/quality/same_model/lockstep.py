"""Trains a fine-tuning in lockstep within one process, with the product's division, codec and sum."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from itertools import islice
from typing import Any

from anabranch._util.shuffle import Indices
from anabranch.engines.lockstep.gradients import Gradients
from anabranch.merge.gradient_sum import add_gradients
from anabranch.merge.kernels.plain import Halves
from anabranch.orchestrator.core.lockstep.division import divide
from anabranch.queue.protocol.messages import GradientCodec
from benchmarks.quality.definition import Trial
from benchmarks.quality.jobs import Script
from benchmarks.quality.workloads import Workload

# With float32, the tests find the weights of the script alone.
CODECS: tuple[GradientCodec, ...] = ("bf16", "int8", "int4")


class Replicas(Script):
    """One model stands for all replicas, since they are equal. Each has its own part and its own rounding errors."""

    def __init__(
        self, codec: GradientCodec, workload: Workload, trial: Trial, steps: int, examples: Any, stack: ExitStack
    ) -> None:
        super().__init__(workload, trial, steps, examples, stack)
        trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self._codec = codec
        self._speeds = dict(enumerate(trial.speeds))
        self._gradients = [Gradients(trained) for _ in trial.speeds]
        self._residuals: dict[int, Halves | None] = {}  # the host's, by fragment

    def compute_gradients(self, examples: Sequence[Any], positions: Indices) -> tuple[int, float]:
        rest = iter(examples)
        parts = [list(islice(rest, size)) for size in divide(len(examples), 1, self._speeds, {}).values()]
        senders = [gradients for gradients, part in zip(self._gradients, parts, strict=True) if part]
        losses = [self._workload.loss(self.model, part) for part in parts if part]
        tokens = sum(count for _, count in losses)
        payloads = []
        for gradients, (loss, count) in zip(senders, losses, strict=True):
            gradients.clear()
            (loss * count / tokens).backward()
            payloads.append([gradients.encode(index, self._codec) for index in range(len(gradients.sizes))])
        sums = [self._add(index, fragments) for index, fragments in enumerate(zip(*payloads, strict=True))]
        senders[0].replace(sums, senders[0].kinds())
        return tokens, sum(float(loss.detach()) * count for loss, count in losses) / tokens

    def _add(self, index: int, fragments: Sequence[memoryview]) -> tuple[str, memoryview]:
        size = self._gradients[0].sizes[index]
        total = add_gradients([(self._codec, one) for one in fragments], size, self._residuals.get(index))
        self._residuals[index] = total.residual
        return total.codec, total.payload
