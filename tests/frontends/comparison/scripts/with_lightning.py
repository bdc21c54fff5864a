"""A script with Lightning."""

import multiprocessing
from datetime import timedelta
from pathlib import Path

import pytorch_lightning as pl
import torch
from pytorch_lightning import callbacks
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from tests.frontends.comparison.scripts.data import collate, heldout, training_data, training_loader
from tests.frontends.comparison.scripts.options import BATCH, from_command_line
from tests.frontends.comparison.scripts.recording import Net, Recorder, digest, install_device


def observer(recorder):
    """A callback that notes every hook."""

    def noting(hook):
        def method(self, trainer, *_, **__):
            if hook in ("on_validation_end", "on_train_epoch_end"):
                metrics = {name: float(value) for name, value in trainer.callback_metrics.items()}
                recorder.note(hook, metrics=metrics)
            else:
                recorder.note(hook)

        return method

    hooks = [name for name in vars(pl.Callback) if name.startswith("on_") or name in ("setup", "teardown")]
    return type("Observer", (pl.Callback,), {hook: noting(hook) for hook in hooks})()


class Logger(pl.loggers.Logger):
    name, version = "record", 0

    def __init__(self, recorder):
        super().__init__()
        self._recorder = recorder

    def log_hyperparams(self, *_, **__):
        pass

    def log_metrics(self, metrics, step=None):
        training = any(name.startswith("train_") for name in metrics)
        self._recorder.note("log_metrics.loss" if training else "log_metrics", at=step, metrics=metrics)


class Interventions(pl.Callback):
    def __init__(self, options, data):
        self._options, self._data = options, data

    def on_train_batch_start(self, trainer, *_):
        if self._options.schedule == "callback":
            trainer.optimizers[0].param_groups[0]["lr"] = self._options.rate / (1 + trainer.global_step / 10)

    def on_train_batch_end(self, trainer, *_):
        if self._options.schedule == "decay_after_each_batch":
            trainer.optimizers[0].param_groups[0]["lr"] *= 0.98
            self.log("train_decay", 0.98)  # A repeated hook may log.
        if self._options.stop == "after_a_batch" and trainer.global_step >= self._options.stop_step:
            trainer.should_stop = True

    def on_train_epoch_end(self, trainer, _):
        if self._options.data == "changing":
            self._data.edition += 1
        if self._options.stop == "callback" and trainer.global_step >= self._options.stop_step:
            trainer.should_stop = True


class Module(pl.LightningModule):
    def __init__(self, options, machine, recorder):
        super().__init__()
        self.net, self.automatic_optimization = Net(recorder, options), not options.manual
        self._options, self._offset, self._recorder = options, machine.offset, recorder

    def on_train_batch_start(self, batch, index):
        half = self._options.epoch_steps // 2 * self._options.accumulation
        return -1 if self._options.skip and self.current_epoch == 2 and index >= half else None

    def training_step(self, batch, index):
        self._recorder.note("training_step", index=index, last=self.trainer.is_last_batch)
        loss = self.net(**batch)["loss"]
        self.log("train_loss", loss, on_step=True, on_epoch=True, batch_size=len(batch["x"]))
        if self._options.manual:
            self._optimize(loss)
        return loss

    def _optimize(self, loss):
        self.optimizers().zero_grad()
        self.manual_backward(loss)
        self.optimizers().step()
        if self._options.schedule == "step" or (self._options.schedule == "epoch" and self.trainer.is_last_batch):
            self.lr_schedulers().step()

    def validation_step(self, batch, index, dataloader_idx=0):
        prefix = ("val", "second")[dataloader_idx]
        metrics = {
            f"{prefix}_loss": self.net(**batch)["loss"],
            f"{prefix}_score": self._options.score(self.global_step) + self._offset,
            f"{prefix}_number": batch["number"].float().mean(),  # Tells whether every batch counted.
        }
        self.log_dict(metrics, batch_size=BATCH, add_dataloader_idx=False)

    def configure_optimizers(self):
        options = self._options
        optimizer = {"adamw": torch.optim.AdamW, "sgd": torch.optim.SGD}[options.optimizer]
        optimizer = optimizer(self.parameters(), options.rate)
        if options.schedule == "step":
            scheduler = lr_scheduler.LinearLR(optimizer, 1, 0.1, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]
        if options.schedule == "epoch":
            return [optimizer], [lr_scheduler.StepLR(optimizer, 1, 0.7)]
        if options.schedule == "plateau":
            scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
            return [optimizer], [{"scheduler": scheduler, "monitor": "val_score", "strict": False}]
        return optimizer


class WarmingUp(Module):
    """Sets the rate where Lightning's documentation does."""

    def optimizer_step(self, epoch, index, optimizer, closure):
        optimizer.param_groups[0]["lr"] = self._options.rate * min(1, (self.global_step + 1) / 10)
        optimizer.step(closure=closure)


class Iterating(Module):
    def training_step(self, dataloader_iter):
        return self.net(**next(dataloader_iter)[0])["loss"]


def callbacks_of(options):
    chosen = []
    if options.stop == "early":
        chosen.append(callbacks.EarlyStopping("val_score", patience=1))
    if options.averaging == "swa":
        chosen.append(callbacks.StochasticWeightAveraging(options.rate / 4, 2, annealing_epochs=2, device=None))
    if options.averaging == "ema":
        chosen.append(callbacks.WeightAveraging(avg_fn=torch.optim.swa_utils.get_ema_avg_fn(0.8)))
    if options.unsupported == "GradientAccumulationScheduler":
        chosen.append(callbacks.GradientAccumulationScheduler({0: 1, 2: 2}))
    if options.unsupported == "ModelPruning":
        chosen.append(callbacks.ModelPruning("l1_unstructured", amount=0.1))
    if options.save != "no":
        ranking = {"monitor": "val_score"} if options.best else {"monitor": "step", "mode": "max"}
        chosen.append(
            callbacks.ModelCheckpoint(
                "output",
                "checkpoint-{step}",
                auto_insert_metric_name=False,
                save_top_k=options.keep or -1,
                every_n_train_steps=options.interval if options.save == "steps" else None,
                **ranking,
            )
        )
    return chosen


def arguments_of(options):
    chosen = {"max_epochs": options.epochs} if options.length == "epochs" else {"max_steps": options.steps}
    batches = options.interval * options.accumulation
    chosen |= {
        "no": {"limit_val_batches": 0},
        "epoch": {},
        "second_epoch": {"check_val_every_n_epoch": 2},
        "fraction": {"val_check_interval": 0.5},
        "batches": {"val_check_interval": batches},
        "steps": {"val_check_interval": batches, "check_val_every_n_epoch": None},
    }[options.evaluation]
    chosen |= {
        "val_check_interval": {"val_check_interval": timedelta(seconds=1)},
        "reload_dataloaders_every_n_epochs": {"reload_dataloaders_every_n_epochs": 1},
    }.get(options.unsupported, {})
    return chosen | {
        "accumulate_grad_batches": options.accumulation,
        "limit_train_batches": options.limit_batches,
        "num_sanity_val_steps": 2 * options.eval_on_start,
        "enable_checkpointing": options.save != "no",
        "log_every_n_steps": 3,
        **({"accelerator": "cpu"} if options.device == "cpu" else torch.standin.for_lightning()),
        "precision": "bf16-mixed" if options.precision == "autocast" else "32-true",
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }


def weights_in(checkpoint):
    return digest(torch.load(checkpoint, weights_only=False)["state_dict"]) if checkpoint else None


def main(options, machine):
    install_device(options)
    pl.seed_everything(3)
    recorder, data = Recorder(machine), training_data(options)
    kind = WarmingUp if options.schedule == "optimizer_step" else Module
    module = (Iterating if options.unsupported == "dataloader_iter" else kind)(options, machine, recorder)
    loader = training_loader(options, data)
    validation = [DataLoader(heldout(which), BATCH, collate_fn=collate) for which in range(options.eval_sets)]
    chosen = [Interventions(options, data), *callbacks_of(options), observer(recorder)]
    trainer = pl.Trainer(
        callbacks=chosen, logger=Logger(recorder), max_time=machine.max_time, **arguments_of(options)
    )

    def position():
        rate = trainer.optimizers[0].param_groups[0]["lr"] if trainer.optimizers else None
        return {"step": trainer.global_step, "epoch": trainer.current_epoch, "rate": rate}

    def use_up_the_time():
        [timer] = [one for one in trainer.callbacks if isinstance(one, callbacks.Timer)]
        timer.load_state_dict({"time_elapsed": {"train": timer.time_remaining() + timer.time_elapsed()}})

    recorder.position, recorder.cues.use_up_the_time = position, use_up_the_time
    recorder.cues.before_training()
    loaders = [loader, loader] if options.unsupported == "one training DataLoader" else loader
    trainer.fit(module, loaders, validation, ckpt_path=machine.checkpoint)
    recorder.cues.after_training()

    best = trainer.checkpoint_callback.best_model_path if options.best else None
    recorder.note("returned", lengths=[trainer.max_steps, trainer.max_epochs], best=best and Path(best).name)
    last = Path("output", f"checkpoint-{trainer.global_step}.ckpt")
    result = {"loss": module.net.eval().heldout_loss(), "weights": digest(module.state_dict())}
    result |= {"best": weights_in(best), "last": weights_in(last.exists() and last)}
    if options.best:
        recorder.position = dict
        trainer.validate(module, validation, ckpt_path="best", verbose=False)
        result["loaded"] = digest(module.state_dict())
    recorder.note("result", **result)


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # Under `-m`, every other kind of process imports the trainer again.
    main(*from_command_line())
