"""A Trainer script that draws nothing at random, so that every way of running it must give the same weights.

Its argument is JSON with the fields of `Options`. `MACHINE` in the environment has those of `Machine`.
"""

import json
import multiprocessing
import os
import signal
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

import torch
import transformers
from torch import nn
from torch.utils.checkpoint import checkpoint

from anabranch.engines.lockstep.transfers import StepTransfers
from anabranch.engines.loss_checks import LossChecks, LossVerdict
from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward
from anabranch.queue.protocol import messages
from tests.support.wait import wait_until_sync


@dataclass
class Options:
    model: str = "language"  # or "regression", whose loss is a plain mean
    width: int = 24  # of the regression's two hidden layers
    optimizer: str = "adamw"
    batch: int = 4
    accumulation: int = 2
    examples: int = 203  # An epoch ends with a short step, which has a short micro-batch.
    steps: int = 100
    arguments: dict = field(default_factory=dict)  # of the Trainer
    overflows_at: list = field(default_factory=list)  # examples whose gradient is infinite under a scaler
    stops_at: int = 0
    fragment_elements: int = 0  # of a gradient, so that even a small model has several
    reenters_at: int = 0  # From this step on, a backward pass adds twice to the gradients of some layers.
    fails_check_at: int = 0  # From this step on, a check of the loss is due, and finds that it cannot be divided.


@dataclass
class Machine:
    name: str
    marks: str  # a folder that all machines share
    example_s: float = 0.0
    cues: dict = field(default_factory=dict)  # by step: "join NAME", "mark NAME" or a signal's name
    error: float = 0.0  # relative, which it adds to its weights in every step
    resumes: bool = False
    waits_for: str = ""  # a mark, in its second batch


class Regression(nn.Module):
    """Only a few examples reach `rare`, so most steps lack its gradient."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(50, 8)
        width = options.width
        hidden = nn.Linear(8, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh()
        self.layers = nn.Sequential(*hidden, nn.Linear(width, 2))
        self.rare = nn.Linear(8, 2)

    def forward(self, input_ids, target, number):
        hidden = self.table(input_ids).mean(1)
        output = self.layers(hidden)
        if options.reenters_at:
            reenters = next_step() >= options.reenters_at and hidden.requires_grad
            output = output + (
                checkpoint(self.layers, -hidden, use_reentrant=True) if reenters else self.layers(-hidden)
            )
        is_rare = number % 37 == 0
        if is_rare.any():
            output = output + is_rare[:, None] * self.rare(hidden)
        losses = (output - target).square().mean(1)
        if self.training and self.is_scaled and set(number.tolist()) & set(options.overflows_at):
            losses.register_hook(lambda gradient: gradient * float("inf"))
        return {"loss": losses.mean()}


def language():
    config = transformers.LlamaConfig(
        vocab_size=32, hidden_size=16, intermediate_size=24, num_hidden_layers=1, num_attention_heads=2
    )
    rows = []
    for _ in range(options.examples + 8):
        tokens = (torch.randint(1, 8, ()) * torch.arange(int(torch.randint(3, 16, ()))) % 31 + 1).tolist()
        rows.append({"input_ids": tokens, "labels": [-100] * int(torch.randint(1, 3, ())) + tokens[2:]})
        rows[-1]["labels"] = (rows[-1]["labels"] + tokens)[: len(tokens)]
    return transformers.LlamaForCausalLM(config), rows, padded


def padded(rows):
    def joined(name, filler):
        return nn.utils.rnn.pad_sequence([torch.tensor(row[name]) for row in rows], True, filler)

    return {"input_ids": joined("input_ids", 0), "labels": joined("labels", -100)}


def regression():
    inputs = torch.randint(50, (options.examples + 8, 3))
    targets = torch.stack([inputs.float().mean(1) / 25, (inputs[:, 0] % 3).float()], 1)
    rows = [{"input_ids": x, "target": y, "number": n} for n, (x, y) in enumerate(zip(inputs, targets, strict=True))]
    return Regression(), rows, transformers.default_data_collator


def next_step():
    return max(made, default=0) + 1


def make_step(number, model):
    """Act on the cues of a step that this machine makes, and does not only pass through."""
    made.append(number)
    if machine.error:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.mul_(1 + machine.error)
    for cue in filter(None, machine.cues.get(str(number), "").split(", ")):
        act(*cue.split())


def act(action, name=""):
    mark = Path(machine.marks, f"{name or machine.name}.mark")
    if action == "join":  # The host needs a moment to hear of a worker whose script has begun.
        wait_until_sync(mark.exists, f"{name} is marked")
        time.sleep(1.0)
    else:
        mark.touch()
    if action.startswith("SIG"):
        os.kill(os.getpid(), getattr(signal, action))


class Cues(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, model, **_):
        make_step(state.global_step + 1, model)

    def on_epoch_begin(self, args, state, control, **_):
        Path(machine.marks, f"{machine.name}-began.mark").touch()

    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step == options.stops_at


def count(module, _, named):
    if module.training and torch.is_grad_enabled() and Path(machine.marks, f"{machine.name}-began.mark").exists():
        trained.append(len(named["input_ids"]))
        time.sleep(machine.example_s * trained[-1])
        if machine.waits_for and len(trained) == 2:
            act("join", machine.waits_for)


def main():
    torch.manual_seed(0)
    model, rows, collator = {"language": language, "regression": regression}[options.model]()
    first = flat(model)
    model.register_forward_pre_hook(count, with_kwargs=True)
    usual = {"learning_rate": 3e-3, "weight_decay": 0.1, "max_grad_norm": 0.5, "warmup_steps": 5}
    usual |= {"logging_steps": 10, "save_strategy": "no", "label_names": ["target"] if collator != padded else None}
    arguments = transformers.TrainingArguments(
        "output",
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        gradient_accumulation_steps=options.accumulation,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        remove_unused_columns=False,
        **usual | options.arguments,
    )
    trainer = transformers.Trainer(model, arguments, collator, rows[:-8], rows[-8:], callbacks=[Cues()])
    if options.optimizer == "sgd":
        trainer.optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=0.01)
    model.is_scaled = bool(options.overflows_at)
    if model.is_scaled:  # Accelerate makes a scaler only on a GPU.
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", growth_interval=7)
        trainer.accelerator.native_amp = True
        trainer.accelerator.state._mixed_precision = "fp16"
        trainer.accelerator.autocast_handler = sys.modules["accelerate"].AutocastKwargs(enabled=False)
    trainer.train(resume_from_checkpoint=machine.resumes or None)
    scale = trainer.accelerator.scaler.get_scale() if model.is_scaled else None
    store_result(model, first, scale, trainer.state.log_history)


def flat(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def store_result(model, first, scale, log):
    moved = (flat(model) - first)[:: 1 + len(first) // 5000].tolist()
    result = {"moved": moved, "made": made, "examples": sum(trained), "scale": scale, "log": log}
    result["early"] = sorted(early)
    Path("result.json").write_text(json.dumps(result))
    torch.save(model.state_dict(), "weights.pt")


def begin(of_job, of_machine):
    global options, machine
    options = Options(**of_job)
    machine = Machine(**of_machine)
    if options.fails_check_at:
        LossChecks.is_due = lambda _, step, *__: step + 1 >= options.fails_check_at
        LossChecks.check = lambda *_: LossVerdict("the test says so", is_proven=True)
    if options.fragment_elements:
        messages.GRADIENT_FRAGMENT_ELEMENTS = options.fragment_elements
        upload = StepTransfers.upload_gradient

        def noting_upload(*arguments):
            if is_in_backward():
                early.add(next_step())
            upload(*arguments)

        StepTransfers.upload_gradient = noting_upload


made = []
trained = []
early = set()  # the steps in which a fragment has left during the backward pass

if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # Under `-m`, every other kind of process imports the script again.
    begin(json.loads(sys.argv[1]), json.loads(os.environ["MACHINE"]))
    main()
