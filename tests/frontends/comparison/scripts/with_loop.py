"""A plain loop, with or without `anabranch.share`, that records what it observes."""

import json
import math
import multiprocessing
import sys
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import chain, count, islice

import torch
from torch.optim import lr_scheduler, swa_utils

import anabranch
from tests.frontends.comparison.scripts.data import collate, training_data, training_loader
from tests.frontends.comparison.scripts.options import BATCH, Machine, Options
from tests.frontends.comparison.scripts.recording import Net, Recorder, digest, install_device

PATIENCE = 1  # evaluations without a better score


@dataclass(frozen=True, repr=False)
class LoopOptions(Options):
    trainer: str = "loop"
    outer: str = "epochs"  # or "steps", or "draws" for steps on random batches
    accelerate: bool = False
    scaler: bool = False
    optimizers: int = 1
    converted: bool = True  # False: the script as it was before `share`


class Training:
    def __init__(self, options, machine):
        self.options, self.machine, self.recorder = options, machine, Recorder(machine)
        self.net = self.model = Net(self.recorder, options)
        self.rows = training_data(options)
        self.loader = training_loader(options, self.rows)
        parameters = list(self.net.parameters())
        kind = {"adamw": torch.optim.AdamW, "sgd": torch.optim.SGD}[options.optimizer]
        self.optimizers = [kind(parameters[n :: options.optimizers], options.rate) for n in range(options.optimizers)]
        self.scheduler = self._scheduler(self.optimizers[0])
        # The scale is so high that the first steps overflow, and so do later ones.
        self.scaler = torch.amp.GradScaler("cpu", 2.0**129 / 3, growth_interval=9, enabled=options.scaler)
        self.ema = None
        if options.averaging == "ema":
            self.ema = swa_utils.AveragedModel(self.net, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.8))
        self.accelerator = self._prepare() if options.accelerate else None
        self.step, self.state, self.job = 0, {"best": math.inf, "worse": 0}, None
        self.recorder.position = lambda: {"step": self.step, "rate": self.optimizers[0].param_groups[0]["lr"]}

    def _scheduler(self, optimizer):
        return {
            "step": lambda: lr_scheduler.OneCycleLR(optimizer, self.options.rate, self.options.steps),
            "epoch": lambda: lr_scheduler.ExponentialLR(optimizer, 0.7),
            "plateau": lambda: lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0),
            "by_hand": lambda: None,
        }[self.options.schedule]()

    def _prepare(self):
        from accelerate import Accelerator

        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=self.options.accumulation)
        self.model, self.loader, *self.optimizers = accelerator.prepare(self.net, self.loader, *self.optimizers)
        if self.options.schedule == "step":
            self.scheduler = accelerator.prepare(self.scheduler)
        return accelerator

    def draw(self):
        return collate([self.rows[number] for number in torch.randint(len(self.rows), (BATCH,)).tolist()])

    def share(self):
        options = self.options
        self.job = anabranch.share(
            self.model,
            self.optimizers,
            self.draw if options.outer == "draws" else self.loader,
            **{"epochs": options.epochs} if options.length == "epochs" else {"steps": options.steps},
            scheduler=self.scheduler,
            accumulation=None if options.accelerate else options.accumulation,
            divisible=True,
            ema=self.ema,
            every=None if options.outer == "epochs" else options.interval,
            state=self.state,
        )

    def by_epochs(self):
        options, job = self.options, self.job
        for epoch in job.epochs() if job else range(math.ceil(options.steps / options.epoch_steps)):
            for index, batch in job.batches(numbered=True) if job else enumerate(self.loader):
                self.train(batch, (index + 1) % options.accumulation == 0 or index + 1 == len(self.loader))
                if self.step >= options.steps and options.length == "steps":
                    break
            if self.evaluate(f"epoch {epoch}"):
                break

    def by_steps(self):
        options, job = self.options, self.job
        endless = (
            iter(self.draw, None) if options.outer == "draws" else chain.from_iterable(self.loader for _ in count())
        )
        for step in job.steps() if job else range(options.steps):
            self.step = step
            if step % options.interval == 0 and step and self.evaluate(f"step {step}"):
                break
            for index, batch in (
                job.batches(numbered=True) if job else enumerate(islice(endless, options.accumulation))
            ):
                self.train(batch, index + 1 == options.accumulation)
            if step == options.steps - 1:
                torch.save({name: one.cpu() for name, one in self.net.state_dict().items()}, "model.pt")

    def train(self, batch, ends_step):
        options, accelerator = self.options, self.accelerator
        self.step = self.job.step if self.job else self.step
        if options.schedule == "by_hand":
            self.optimizers[0].param_groups[0]["lr"] = options.rate * (1 - self.step / options.steps)
        with accelerator.accumulate(self.model) if accelerator else nullcontext():
            loss = self.model(**{name: one.to(options.device) for name, one in batch.items()})["loss"]
            if accelerator:
                accelerator.backward(loss)
            else:
                self.scaler.scale(loss / options.accumulation).backward()
            if accelerator or ends_step:
                self._optimize()
        if accelerator.sync_gradients if accelerator else ends_step:
            self.step = self.job.step if self.job else self.step + 1
            if self.ema is not None:
                self.ema.update_parameters(self.net)

    def _optimize(self):
        for optimizer in self.optimizers:
            self.scaler.step(optimizer)
            optimizer.zero_grad()
        self.scaler.update()
        if self.options.schedule == "step":
            self.scheduler.step()

    def evaluate(self, point):
        """Returns whether to stop. Each machine measures a slightly different score."""
        options, state = self.options, self.state
        self.step = self.job.step if self.job else self.step
        own = options.score(self.step) + self.machine.offset
        score = self.job.agree(own) if self.job else own
        state.update(best=min(score, state["best"]), worse=0 if score < state["best"] else state["worse"] + 1)
        if options.schedule in ("epoch", "plateau"):
            self.scheduler.step(*[own] * (options.schedule == "plateau"))
        self.recorder.note("evaluate", point=point, score=score, **state)
        if options.outer == "epochs":
            torch.save({name: one.cpu() for name, one in self.net.state_dict().items()}, "model.pt")
        return options.stop == "early" and state["worse"] > PATIENCE


def main():
    options, machine = (
        kind(**json.loads(text)) for kind, text in zip((LoopOptions, Machine), sys.argv[1:], strict=True)
    )
    install_device(options)
    training = Training(options, machine)
    cues = training.recorder.cues
    cues.before_training()
    if options.converted:
        training.share()
    training.by_epochs() if options.outer == "epochs" else training.by_steps()
    cues.after_training()
    training.recorder.note(
        "result",
        weights=digest(training.net.state_dict()),
        saved=digest(torch.load("model.pt")) if options.stop == "no" else None,
        ema=training.ema and digest(training.ema.state_dict()),
        loss=training.net.heldout_loss(),
        ema_loss=training.ema and training.ema.module.heldout_loss(),
        random=torch.rand(()).item(),
    )


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # Under `-m`, every other kind of process imports torch again.
    main()
