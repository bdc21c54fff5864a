"""The job of `script.py`, which also evaluates four times. That takes a third of its time on one machine.

Each evaluation marks its start with the file `NAME.STEP.began`, and saves the weights of its second batch. With
`--score`, the script loads those after the training, and evaluates them again by itself.
"""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import Trainer
from transformers.trainer_utils import IntervalStrategy

from benchmarks.clock.script import arguments, build, read, timed

EVALUATIONS, BATCH = 4, 16
METRICS = ("eval_loss", "eval_accuracy", "eval_ordered")


def metrics(predicted: Any) -> dict[str, float]:
    """`ordered` changes if two predictions change places."""
    logits, labels = predicted
    ordered = logits[:, 0].astype(float) @ np.arange(len(logits)) / len(logits) ** 2
    return {"accuracy": float((logits.argmax(1) == labels).mean()), "ordered": float(ordered)}


def pad_evaluations(trainer: Trainer, own: Path, example_s: float) -> None:
    predict = trainer.prediction_step

    def padded(model: Any, inputs: Any, *more: Any, **named: Any) -> Any:
        until, step = time.monotonic() + example_s * len(inputs["labels"]), trainer.state.global_step
        if not (began := Path(f"{own}.{step}.began")).exists():
            began.touch()
        elif not (saved := began.with_suffix(".pt")).exists():
            torch.save({name: one for name, one in model.named_parameters() if one.requires_grad}, saved)
        predicted = predict(model, inputs, *more, **named)
        time.sleep(max(0.0, until - time.monotonic()))
        return predicted

    trainer.prediction_step = padded


def score(trainer: Trainer, own: Path) -> dict[str, Any]:
    """Give the last metrics, and the largest difference of any from that of one process."""
    del trainer.prediction_step
    history, differences = [entry for entry in trainer.state.log_history if "eval_loss" in entry], []
    for entry in history:
        trainer.model.load_state_dict(torch.load(f"{own}.{entry['step']}.pt"), strict=False)
        again = trainer.evaluate()
        differences += [abs(again[name] - entry[name]) for name in METRICS]
    last = {"loss": round(history[-1]["eval_loss"], 3), "accuracy": round(100 * history[-1]["eval_accuracy"], 1)}
    return last | {"evaluations": len(history), "largest_difference": max(differences)}


def main() -> None:
    options = arguments()
    trainer, own = build(options, options.files), options.files
    trainer.eval_dataset, trainer.compute_metrics = read(options.data, "test")[::4], metrics
    settings = trainer.args
    settings.eval_strategy, settings.eval_steps = IntervalStrategy.STEPS, options.steps // EVALUATIONS
    settings.per_device_eval_batch_size = BATCH
    training_s = options.steps * options.batch * options.example_s
    pad_evaluations(trainer, own, training_s / 2 / EVALUATIONS / len(trainer.eval_dataset))
    timed(trainer, own, partial(score, trainer, own) if options.score else dict)


if __name__ == "__main__":
    main()
