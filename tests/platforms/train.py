"""A user's script for each front end: `python train.py loop|share|trainer|lightning [OUTPUT]`.

Its loader's process is no fork, and reaches the model and the trainer. All of them must therefore survive pickling.
The workers meet in the folder ANABRANCH_TEST_MEETING, so that each trains however slowly it starts.
"""

import hashlib
import io
import json
import os
import pickle
import sys
import time
from importlib import import_module
from multiprocessing.reduction import ForkingPickler
from pathlib import Path

import torch

KIND = sys.argv[1]
OUTPUT = Path(sys.argv[2] if len(sys.argv) > 2 else "out")
EPOCHS = 2
PROCESSES = {"num_workers": 1, "persistent_workers": True}


def examples(count, seed):
    inputs = torch.randint(-8, 9, (count, 8), generator=torch.Generator().manual_seed(seed)) / 4
    return torch.utils.data.StackDataset(inputs=inputs, labels=(inputs[:, :4] - inputs[:, 4:]) / 2)


def meet(stage):
    folder = Path(os.environ["ANABRANCH_TEST_MEETING"], stage)
    folder.mkdir(exist_ok=True)
    (folder / f"{sys.platform}-{os.getpid()}").touch()
    while len(os.listdir(folder)) < int(os.environ["ANABRANCH_TEST_WORKERS"]):
        time.sleep(0.05)


def note_backward(_):
    assert len(torch.multiprocessing.active_children()) <= PROCESSES["num_workers"], "more processes than alone"
    os.write(1, b"<backward>")
    time.sleep(float(os.environ["ANABRANCH_TEST_STEP_S"]))


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 4))

    def forward(self, inputs, labels):
        outputs = self.layers(inputs)
        if outputs.requires_grad:
            outputs.register_hook(note_backward)
        return {"loss": torch.nn.functional.mse_loss(outputs, labels)}

    def collate(self, rows):
        return torch.utils.data.default_collate(rows)

    def start_process(self, _):
        meet("loaders")

    def loader(self, collate):
        options = {"shuffle": True, "collate_fn": collate, "worker_init_fn": self.start_process, **PROCESSES}
        return torch.utils.data.DataLoader(examples(1280, 1), 16, **options)


def check_pickle(*objects):
    """Whoever loads a saved model need not have Anabranch."""

    class WithoutAnabranch(pickle.Unpickler):
        def find_class(self, module, name):
            assert not module.startswith("anabranch"), f"{module}.{name}"
            return super().find_class(module, name)

    return WithoutAnabranch(io.BytesIO(pickle.dumps(objects))).load()


def step(model, optimizer, batch):
    optimizer.zero_grad()
    model(**batch)["loss"].backward()
    optimizer.step()


def loop(model):
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    loader = model.loader(model.collate)
    for _ in range(EPOCHS):
        for batch in loader:
            step(model, optimizer, batch)
        check_pickle(model, optimizer, loader.sampler, torch.save)


def share(model):
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    loader = model.loader(model.collate)
    job = import_module("anabranch").share(model, optimizer, loader, epochs=EPOCHS, divisible=True)
    for _ in job.epochs():
        for batch in job.batches():
            step(model, optimizer, batch)
        check_pickle(model, optimizer, torch.save)


def trainer(model):
    import transformers

    class Copying(transformers.TrainerCallback):
        def on_epoch_end(self, *_, **__):
            [copy] = check_pickle(model)
            assert held_out_loss(copy) == held_out_loss(model)

    arguments = transformers.TrainingArguments(
        str(OUTPUT),
        per_device_train_batch_size=16,
        num_train_epochs=EPOCHS,
        learning_rate=0.01,
        save_strategy="epoch",
        save_total_limit=1,
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
        dataloader_num_workers=1,
        dataloader_persistent_workers=True,
    )
    training = transformers.Trainer(
        model, arguments, MeetingCollator(model), examples(1280, 1), callbacks=[Copying()]
    )
    meet("trainers")
    training.train()


class MeetingCollator:
    def __init__(self, model):
        self.model = model

    def __call__(self, rows):
        if torch.utils.data.get_worker_info() is not None:
            meet("loaders")
        return self.model.collate(rows)


if KIND == "lightning":
    import pytorch_lightning

    class Module(pytorch_lightning.LightningModule):
        def __init__(self, model):
            super().__init__()
            self.model = model

        def on_train_batch_start(self, batch, _):
            # A late worker first rehearses a batch that it loads itself, before the job's loader process has started.
            if batch["inputs"].is_shared():
                meet("steps")

        def training_step(self, batch, index):
            return self.model(**batch)["loss"]

        def validation_step(self, batch, index):
            self.log("val_loss", self.model(**batch)["loss"], batch_size=16)

        def on_validation_end(self):
            ForkingPickler.dumps(self.trainer)  # as a loader does that starts its processes now

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    class Data(pytorch_lightning.LightningDataModule):
        def collate(self, rows):
            return torch.utils.data.default_collate(rows)

        def train_dataloader(self):
            return self.trainer.lightning_module.model.loader(self.collate)

        def val_dataloader(self):
            return torch.utils.data.DataLoader(examples(64, 2), 16, collate_fn=self.collate)


def lightning(model):
    logger = pytorch_lightning.loggers.CSVLogger(OUTPUT)
    training = pytorch_lightning.Trainer(
        max_epochs=EPOCHS, accelerator="cpu", logger=logger, enable_progress_bar=False
    )
    training.fit(Module(model), Data())


@torch.no_grad()
def held_out_loss(model):
    return model(**examples(256, 2).datasets)["loss"].item()


def main():
    torch.multiprocessing.set_start_method("spawn" if sys.platform == "win32" else "forkserver")
    torch.manual_seed(0)
    model = Network()
    OUTPUT.mkdir()
    meet("scripts")
    {"loop": loop, "share": share, "trainer": trainer, "lightning": lightning}[KIND](model)
    model.eval()
    torch.save(model.state_dict(), OUTPUT / "model.pt")
    weights = b"".join(tensor.numpy().tobytes() for tensor in torch.load(OUTPUT / "model.pt").values())
    result = {"weights": hashlib.sha256(weights).hexdigest(), "loss": held_out_loss(model), "system": sys.platform}
    with (OUTPUT / "result.json").open("a") as file:
        json.dump(result, file)


if __name__ == "__main__":
    main()
