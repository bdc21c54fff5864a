"""The options of `up` that describe a training job. `run_setup/job_options.py` translates them into settings."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

_option = partial(typer.Option, rich_help_panel="Training job")

Model = Annotated[str | None, _option(help="Language model to fine-tune: a folder, or owner/name on the hub.")]
Data = Annotated[str | None, _option(help="Training data: a file, a folder, or owner/name on the hub.")]
Lora = Annotated[int | None, _option(help="Train LoRA adapters of this rank.", metavar="RANK", min=1)]
Epochs = Annotated[int | None, _option(help="Stop after this many epochs. Default with --model: 3.", min=1)]
LearningRate = Annotated[float | None, _option(help="Peak learning rate. Default with --lora: 2e-4.")]
Patience = Annotated[
    int | None, _option(help="Stop after this many evaluations without a lower held-out loss.", min=1)
]
Prompt = Annotated[str | None, _option(help="Show the model's answer to this text on the status page.")]
