"""Scripts that spend their time evaluating, and know nothing of Anabranch.

    python evaluating_scripts.py trainer|lightning FOLDER NAME '{"JSON": "options"}'

Each appends the examples and weights of every batch that it evaluates to FOLDER/NAME.steps.
"""

import json
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

import torch

from tests.support.training.job_scripts import wait_at_gate

HELD_OUT, BATCH, EPOCHS, EPOCH_STEPS = 250, 8, 3, 12
DAWDLE_S = 1.0
DEFAULTS = {"width": 1, "keeps": False, "dies": "", "batch_s": 0.07, "example_s": 0.01, "gate": "", "arguments": {}}


def dataset(size, seed):
    inputs = torch.randn(size, 8, generator=torch.Generator().manual_seed(seed))
    return [{"number": n, "inputs": row, "labels": (row.sum() > 0).long()} for n, row in enumerate(inputs)]


def held_out():
    return dataset(HELD_OUT, 2)


class Net(torch.nn.Module):
    def __init__(self, take_time=None):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.take_time = torch.nn.Linear(8, 2), take_time

    def forward(self, number, inputs, labels):
        if self.training and torch.is_grad_enabled():
            self.take_time(len(inputs))
        logits = self.layer(inputs)
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}


def metrics_of(predicted):
    """The second one depends on the order of the predictions."""
    logits, labels = torch.as_tensor(predicted[0][:, :2]), torch.as_tensor(predicted[1])
    ordered = logits[:, 0].double() @ torch.arange(len(logits)).double()
    return {"accuracy": (logits.argmax(1) == labels).double().mean().item(), "ordered": ordered.item()}


def note(path, options, model, step, batch):
    weights = {name: one.tolist() for name, one in model.state_dict().items()}
    with path.open("a") as file:
        file.write(json.dumps({"step": step, "examples": batch["number"].tolist(), "weights": weights}) + "\n")
    died = path.with_name("died")  # Only the first of the named workers that gets here does.
    if (
        path.stem in options["dies"]
        and path.read_text().count(f'"step": {2 * EPOCH_STEPS},') == 3
        and not died.exists()
    ):
        died.write_text(path.stem)
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(options["batch_s"])


def trainer(model, options, path):
    import transformers

    kept = []

    def predict(wrapped, inputs, *more, **named):
        note(path, options, model, made.state.global_step, inputs)
        kept.extend(inputs["number"].tolist() * options["keeps"])
        return transformers.Trainer.prediction_step(made, wrapped, inputs, *more, **named)

    def widened(logits, _):
        noise = torch.rand(len(logits), 1024).repeat(1, options["width"] // 1024)
        return torch.cat([logits, noise], dim=1)

    def measure(predicted):
        found = metrics_of(predicted) | ({"in_order": kept == list(range(HELD_OUT))} if options["keeps"] else {})
        kept.clear()
        return found

    arguments = transformers.TrainingArguments(
        str(path.with_suffix("")),
        num_train_epochs=EPOCHS,
        per_device_eval_batch_size=BATCH,
        eval_strategy="epoch",
        learning_rate=1e-2,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        save_strategy="no",
        **options["arguments"],
    )
    made = transformers.Trainer(
        model,
        arguments,
        train_dataset=dataset(8 * EPOCH_STEPS, 1),
        eval_dataset=held_out(),
        compute_metrics=measure,
        preprocess_logits_for_metrics=widened,
    )
    made.prediction_step = predict
    wait_at_gate(options)
    made.train()
    return [entry for entry in made.state.log_history if "eval_loss" in entry]


def lightning(model, options, path):
    import pytorch_lightning
    import torchmetrics

    history = []

    class Module(pytorch_lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.kept = model, []
            self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)
            self.so_far = torchmetrics.SumMetric()  # of the training and the validation
            self.others = torchmetrics.MetricCollection({"first": torchmetrics.CatMetric()})

        def training_step(self, batch, index):
            output = self.net(**batch)
            self.so_far.update(output["loss"].detach())
            return output["loss"]

        def validation_step(self, batch, index):
            note(path, options, model, self.global_step, batch)
            self.kept.extend(batch["number"].tolist() * options["keeps"])
            output = self.net(**batch)
            self.accuracy(output["logits"], batch["labels"])
            self.so_far.update(output["loss"])
            self.others.update(output["logits"][:, 0])
            self.log_dict({"eval_loss": output["loss"], "eval_accuracy": self.accuracy})

        def on_validation_epoch_end(self):
            first = self.others.compute()["first"].double()
            self.log("eval_ordered", first @ torch.arange(len(first)).double())
            if options["keeps"]:
                self.log("eval_in_order", float(self.kept == list(range(HELD_OUT))))
            self.others.reset()
            self.kept.clear()

        def on_validation_end(self):
            found = {name: one.item() for name, one in self.trainer.callback_metrics.items()}
            history.append(found | {"step": self.global_step})

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-2)

    made = pytorch_lightning.Trainer(
        accelerator="cpu",
        max_epochs=EPOCHS,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
    )
    loaders = (torch.utils.data.DataLoader(one, BATCH) for one in (dataset(8 * EPOCH_STEPS, 1), held_out()))
    wait_at_gate(options)
    made.fit(Module(), *loaders)
    return history


def main(kind, folder, name, options):
    options = DEFAULTS | json.loads(options)
    torch.set_num_threads(1)
    run = {"trainer": trainer, "lightning": lightning}[kind]

    def take_time(examples):
        """A worker dawdles until all that waited at the gate train, so that none misses the first evaluation."""
        Path(folder, f"trains.{name}").touch()
        is_ahead = len(list(Path(folder).glob("trains.*"))) < len(list(Path(folder).glob("go.*")))
        time.sleep(options["example_s"] * examples + DAWDLE_S * is_ahead)

    history = run(Net(take_time), options, Path(folder) / f"{name}.steps")
    (Path(folder) / f"{name}.json").write_text(json.dumps(history))


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # A fork server cannot pass the several hundred tensors of a dataset.
    main(*sys.argv[1:])
