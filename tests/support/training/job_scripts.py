"""Ordinary training scripts that know nothing of Anabranch, for `anabranch launch`.

    python job_scripts.py trainer|lightning FOLDER NAME ['{"JSON": "options"}']

Each writes the examples and learning rates of its steps to FOLDER/NAME.steps, and its result to FOLDER/NAME.json.
"""

import json
import multiprocessing
import os
import sys
import time
from pathlib import Path

import torch

EXAMPLES = 100
DEFAULTS = {"epochs": 3, "batch": 4, "accumulation": 2, "example_s": 0.0, "gate": "", "arguments": {}, "best": False}


class Net(torch.nn.Module):
    """A regression whose inputs carry the numbers of their examples."""

    def __init__(self, note=lambda numbers: None):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
        self.note = note

    def forward(self, number, inputs, labels):
        if self.training and torch.is_grad_enabled():
            self.note(number.tolist())
        return {"loss": (self.layers(inputs)[:, 0] - labels).square().mean()}


def dataset(size=EXAMPLES, scale=1.0):
    inputs = torch.randn(size, 4, generator=torch.Generator().manual_seed(1))
    return [{"number": n, "inputs": row, "labels": scale * row.sum()} for n, row in enumerate(inputs)]


def heldout(options):
    """With `best`, its labels are a third of the training labels, so the loss falls and then rises."""
    return dataset(20, 1 / 3 if options["best"] else 1.0)


def trainer(model, options, folder):
    import transformers

    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss"} if options["best"] else {}
    arguments = transformers.TrainingArguments(
        str(folder),
        num_train_epochs=options["epochs"],
        per_device_train_batch_size=options["batch"],
        gradient_accumulation_steps=options["accumulation"],
        learning_rate=1e-2,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        **{"save_strategy": "no", "logging_steps": 5, **best, **options["arguments"]},
    )
    callbacks = [transformers.EarlyStoppingCallback(2)] if options["best"] else []
    made = transformers.Trainer(
        model, arguments, train_dataset=dataset(), eval_dataset=heldout(options), callbacks=callbacks
    )
    model.rate = lambda: made.optimizer.param_groups[0]["lr"]
    wait_at_gate(options)
    made.train()
    return {"step": made.state.global_step, "history": made.state.log_history}


def lightning(model, options, folder):
    import pytorch_lightning

    history = []

    class Module(pytorch_lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = model

        def training_step(self, batch, index):
            return self.net(**batch)["loss"]

        def validation_step(self, batch, index):
            self.log("val_loss", loss := self.net(**batch)["loss"], batch_size=20)
            history.append({"step": self.global_step, "eval_loss": float(loss)})

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 1e-2)
            model.rate = lambda: optimizer.param_groups[0]["lr"]
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    made = pytorch_lightning.Trainer(
        accelerator="cpu",
        max_epochs=options["epochs"],
        accumulate_grad_batches=options["accumulation"],
        default_root_dir=folder,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        enable_progress_bar=False,
        callbacks=[pytorch_lightning.callbacks.EarlyStopping("val_loss", patience=1)] if options["best"] else [],
        logger=False,
        **options["arguments"],
    )
    loader = torch.utils.data.DataLoader(dataset(), options["batch"], shuffle=True)
    wait_at_gate(options)
    made.fit(Module(), loader, torch.utils.data.DataLoader(heldout(options), 20))
    return {"step": made.global_step, "history": history}


def wait_at_gate(options):
    if gate := options["gate"]:
        Path(f"{gate}.{os.getpid()}").touch()
        while not Path(gate).exists():
            time.sleep(0.01)


def main(kind, folder, name, options="{}"):
    options, rank = DEFAULTS | json.loads(options), os.environ.get("RANK", "")
    torch.set_num_threads(1)
    with (Path(folder) / f"{name}{rank}.steps").open("a", buffering=1) as steps:

        def note(numbers):
            steps.write(json.dumps({"examples": numbers, "rate": model.rate()}) + "\n")
            time.sleep(options["example_s"] * len(numbers))

        model = Net(note)
        result = {"trainer": trainer, "lightning": lightning}[kind](model, options, Path(folder) / name)
    batch = torch.utils.data.default_collate(heldout(options))
    result |= {"loss": model.eval()(**batch)["loss"].item(), "weights": model.layers[2].weight.tolist()}
    (Path(folder) / f"{name}{rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # Under `-m`, every other kind of process imports the script again.
    main(*sys.argv[1:])
