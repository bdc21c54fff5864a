"""An ordinary script for Hugging Face's Trainer, with an evaluation and a checkpoint in each epoch."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.data import StackDataset, TensorDataset
from transformers import EvalPrediction, Trainer, TrainingArguments

from benchmarks.full_size.script import outputs, recipe, reports
from benchmarks.full_size.script.jobs import JOBS


class WithLoss(nn.Module):
    def __init__(self, paced: nn.Module) -> None:
        super().__init__()
        self.paced = paced

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        logits = self.paced(input_ids)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def _named(examples: TensorDataset) -> StackDataset:
    tokens, labels = examples.tensors
    return StackDataset(input_ids=tokens, labels=labels)


def _metrics(prediction: EvalPrediction) -> dict[str, float]:
    return {"accuracy": float((prediction.predictions.argmax(1) == prediction.label_ids).mean())}


def main() -> None:
    options = recipe.start()
    job = JOBS[options.job]
    model = recipe.model_for(job, options.stretch, options.reports)
    training, test = recipe.data_for(job, options.data)
    settings = TrainingArguments(
        "checkpoints",
        num_train_epochs=options.epochs,
        per_device_train_batch_size=job.batch,
        per_device_eval_batch_size=job.batch,
        learning_rate=recipe.ADAM_RATE,
        warmup_steps=round(recipe.WARM_UP_SHARE * options.epochs * job.batches),
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=1,
        seed=options.seed,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(
        WithLoss(model),
        settings,
        train_dataset=_named(training),
        eval_dataset=_named(recipe.held_out_part(job, test)),
        compute_metrics=_metrics,
    )

    reports.begin_together(options.reports)
    trainer.train()
    torch.save(model.state_dict(), outputs.MODEL)
    outputs.finish(options.reports)


if __name__ == "__main__":
    main()
