"""Pads the micro-batches of an unchanged `trl sft` to a GPU's pace, and reports its events.

The command starts its script in another process, so a `.pth` file of the environment calls `install` in all of them.
Nothing imports torch before the script does.
"""

from __future__ import annotations

import functools
import importlib.util
import sys
import time
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from benchmarks.full_size.script import download_probe, outputs, reports
from benchmarks.full_size.script.jobs import FORWARD_SHARE, JOBS, Job

_TRAINER = "trl.trainer.sft_trainer"


class Pace:
    """Sleeps at the end of each forward pass, and in each backward pass before every layer."""

    def __init__(self, job: Job, stretch: float, folder: Path) -> None:
        self._job = job
        self._stretch = stretch
        self._folder = folder
        self._examples = 0
        self._deadline = 0.0  # of the current micro-batch
        self._backward_s = 0.0

    def pad(self, model_class: Any, layer_class: Any) -> None:
        forward = model_class.forward
        layer_forward = layer_class.forward

        @functools.wraps(forward)
        def padded_forward(model: Any, *arguments: Any, **named: Any) -> Any:
            began = time.monotonic()
            result = forward(model, *arguments, **named)
            self._end_forward(began, len(named["input_ids"]))
            return result

        @functools.wraps(layer_forward)
        def watched_forward(layer: Any, *arguments: Any, **named: Any) -> Any:
            hidden = layer_forward(layer, *arguments, **named)
            if hidden.requires_grad:
                share_below = layer.self_attn.layer_idx / layer.self_attn.config.num_hidden_layers
                hidden.register_hook(functools.partial(self._reach_layer, share_below))
            return hidden

        model_class.forward = padded_forward
        layer_class.forward = watched_forward

    def _end_forward(self, began: float, examples: int) -> None:
        both_s = self._stretch * self._job.seconds_for(examples) / reports.speed(self._folder)
        time.sleep(max(0.0, began + FORWARD_SHARE * both_s - time.monotonic()))
        self._examples = examples
        self._deadline = began + both_s
        self._backward_s = (1 - FORWARD_SHARE) * both_s

    def _reach_layer(self, share_below: float, _gradient: object) -> None:
        """A gradient that is sent during the pass must not exist sooner than it would on a GPU."""
        if not share_below:
            reports.report(self._folder, "batch", examples=self._examples)
        time.sleep(max(0.0, self._deadline - share_below * self._backward_s - time.monotonic()))


def _report_training(trainer_class: Any, folder: Path) -> None:
    """The wrappers keep the library's names, or Anabranch would take the trainer for a customized one."""

    @functools.wraps(trainer_class.train)
    def train(trainer: Any, *arguments: Any, **named: Any) -> Any:
        download_probe.install(folder)
        # Workers that load this on the same cores all at once would miss their heartbeats.
        importlib.import_module("numba")
        reports.begin_together(folder)
        return super(trainer_class, trainer).train(*arguments, **named)

    @functools.wraps(trainer_class.end)
    def end(trainer: Any) -> None:
        outputs.finish(folder)
        super(trainer_class, trainer).end()

    trainer_class.train = train
    trainer_class.end = end


def _compress_under_ddp(compression: str, folder: Path) -> None:
    """The Trainer has no option for a hook. The links get their rates once DDP has broadcast the model."""
    from torch.nn.parallel import DistributedDataParallel
    from torch.optim.optimizer import register_optimizer_step_post_hook

    from benchmarks.full_size.script.ddp import compress

    initialize = DistributedDataParallel.__init__

    def initialize_with_hook(model: Any, *arguments: Any, **named: Any) -> None:
        initialize(model, *arguments, **named)
        compress(model, compression)
        reports.begin_together(folder)

    DistributedDataParallel.__init__ = initialize_with_hook
    register_optimizer_step_post_hook(lambda *_: reports.report(folder, "step"))


class _Finder:
    """Patches the libraries once the script has imported TRL's trainer."""

    def __init__(self, job: Job, stretch: float, folder: Path, compression: str) -> None:
        self._pace = Pace(job, stretch, folder)
        self._folder = folder
        self._compression = compression

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != _TRAINER:
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        execute = spec.loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            self._patch(module.SFTTrainer)

        spec.loader.exec_module = execute_and_patch
        return spec

    def _patch(self, trainer_class: Any) -> None:
        from peft import PeftModelForCausalLM
        from transformers.models.llama.modeling_llama import LlamaDecoderLayer

        from benchmarks.full_size.script.recipe import keep_freed_memory

        keep_freed_memory()
        self._pace.pad(PeftModelForCausalLM, LlamaDecoderLayer)
        if self._compression:
            _compress_under_ddp(self._compression, self._folder)
        else:
            _report_training(trainer_class, self._folder)


def install(job: str, stretch: float, folder: str, compression: str) -> None:
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):  # Python may read a `.pth` file twice.
        sys.meta_path.insert(0, _Finder(JOBS[job], stretch, Path(folder), compression))
