"""The regression of `script.py` under Lightning. It has the same options, cues and results."""

import json
import os
import sys
from pathlib import Path

import pytorch_lightning as lightning
import torch
from pytorch_lightning.callbacks import ModelCheckpoint
from pytorch_lightning.loggers import Logger
from pytorch_lightning.plugins.precision import MixedPrecision
from torch.utils.data import DataLoader

from tests.frontends.lockstep import script


class Module(lightning.LightningModule):
    def __init__(self, network):
        super().__init__()
        self.network = network

    def training_step(self, batch, index):
        loss = self.network(**batch)["loss"]
        self.log("loss", loss)
        return loss

    def validation_step(self, batch, index):
        self.log("eval_loss", self.network(**batch)["loss"], batch_size=len(batch["target"]))

    def configure_optimizers(self):
        if script.options.optimizer == "sgd":
            optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.9, weight_decay=0.01)
        else:
            optimizer = torch.optim.AdamW(self.parameters(), 3e-3, weight_decay=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10, 0.8)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_train_epoch_start(self):
        Path(script.machine.marks, f"{script.machine.name}-began.mark").touch()

    def on_before_optimizer_step(self, optimizer):
        script.make_step(self.global_step + 1, self.network)


class History(Logger):
    name = "history"
    version = 0

    def __init__(self):
        super().__init__()
        self.rows = []

    def log_metrics(self, metrics, step=None):
        self.rows.append({**metrics, "step": step + 1})

    def log_hyperparams(self, params):
        pass


def main():
    options = script.options
    torch.manual_seed(0)
    network, rows, _ = script.regression()
    first = script.flat(network)
    network.register_forward_pre_hook(script.count, with_kwargs=True)
    network.is_scaled = bool(options.overflows_at)
    plugins = []
    if network.is_scaled:  # Lightning makes a scaler only on a GPU.
        plugins.append(MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", growth_interval=7)))
        plugins[0].autocast_context_manager = lambda: torch.autocast("cpu", enabled=False)
    history = History()
    trainer = lightning.Trainer(
        max_steps=options.steps,
        accumulate_grad_batches=options.accumulation,
        gradient_clip_val=0.5,
        accelerator="cpu",
        logger=history,
        log_every_n_steps=10,
        callbacks=[ModelCheckpoint("output", monitor="eval_loss", save_last=True)],
        plugins=plugins,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
        **options.arguments,
    )
    trainer.fit(Module(network), DataLoader(rows[:-8], options.batch), DataLoader(rows[-8:], 4))
    script.store_result(network, first, plugins[0].scaler.get_scale() if plugins else None, history.rows)


if __name__ == "__main__":
    script.begin(json.loads(sys.argv[1]), json.loads(os.environ["MACHINE"]))
    main()
