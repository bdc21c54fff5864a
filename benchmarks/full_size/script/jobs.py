"""The size, step time and epochs of each job. The step times are estimates for one GPU."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

LEAST_JOB_S = 600.0
FORWARD_SHARE = 1 / 3  # of a training batch's time
FIXED_SHARE = 0.15  # of a batch's time, which a smaller batch does not save


@dataclass(frozen=True)
class Job:
    label: str
    model: str
    batch: int
    batch_s: float
    batches: int  # per epoch
    held_out_batches: int = 0  # of each epoch's evaluation
    accumulation: int = 1
    saves_each_epoch: bool = True
    scale: float = 1.0  # The real model is so many times larger, and its link so many times faster.
    script: str = "loop"
    seeds_of: str = ""  # another job with the same recipe, whose seeds alone apply
    is_padded: bool = True  # Otherwise `batch_s` is only an estimate of a core's time.
    pauses: int = 3  # of `trl sft`. Each has an evaluation and a save.
    has_short_examples: bool = False  # `trl sft` then learns GSM8K's calculations instead of its problems.

    @property
    def learns(self) -> bool:
        return self.scale > 1 or self.script == "trl"

    @property
    def evaluation_s(self) -> float:
        return self.held_out_batches * FORWARD_SHARE * self.batch_s

    @property
    def epoch_s(self) -> float:
        """The padded time of one epoch, without the optimizer's steps and the save."""
        return self.batches * self.batch_s + self.evaluation_s

    @property
    def epochs(self) -> int:
        return math.ceil(LEAST_JOB_S / self.epoch_s)

    def seconds_for(self, examples: int) -> float:
        """Return the time of both passes over so many examples."""
        return self.batch_s * (FIXED_SHARE + (1 - FIXED_SHARE) * examples / self.batch)

    def part_of_a_step(self, ranks: int) -> tuple[int, int]:
        """Return the batch and the accumulation of each rank under DDP. A step that is too small for all grows."""
        if self.accumulation % ranks == 0:
            return self.batch, self.accumulation // ranks
        return math.ceil(self.batch / ranks), self.accumulation


_BERT = Job("BERT-base's scale model", "small-bert", 32, 0.13, 313, 49, scale=47.0)
_TRL = Job("SmolLM2's LoRA", "smollm2", 1, 1.75, 1200, 144, accumulation=8, script="trl")
_TRL_CPU = replace(_TRL, label="SmolLM2's LoRA without sleeps", batch_s=1.1, is_padded=False)

JOBS = {
    "trl-sft": _TRL,
    "trl-sft-cpu": replace(_TRL_CPU, seeds_of="trl-sft"),
    "trl-brief": replace(
        _TRL, label="SmolLM2's brief LoRA", batches=192, held_out_batches=24, pauses=1, has_short_examples=True
    ),
    "trl-brief-cpu": replace(
        _TRL_CPU, label="SmolLM2's brief LoRA without sleeps", batches=120, held_out_batches=16, pauses=1
    ),
    "sdxl-lora": Job("SDXL LoRA", "sdxl-lora", 1, 1.0, 100),
    "qlora": Job("QLoRA of an 8B model", "qlora", 2, 1.75, 320, accumulation=8),
    "resnet": Job("ResNet-50's scale model", "small-resnet", 64, 0.15, 200, 50, scale=28.0),
    "bert": _BERT,
    "bert-trainer": replace(_BERT, label="BERT-base's scale model, Trainer", script="trainer"),
    "bert-lightning": replace(
        _BERT, label="BERT-base's scale model, Lightning", script="lightning_trainer", seeds_of="bert"
    ),
    "bert-share": replace(_BERT, label="BERT-base's scale model, `share`", script="share", seeds_of="bert"),
    "detector": Job("a detector", "detector", 16, 0.12, 200, 50, accumulation=4),
    "resnet-50": Job("ResNet-50", "resnet-50", 64, 0.15, 200, 50),
    "unet-3d": Job("a 3D U-Net", "unet-3d", 2, 0.17, 250, 50),
    "robot-policy": Job("a robot policy", "robot-policy", 8, 0.1, 400, saves_each_epoch=False),
}
