"""Commands for what a run has trained."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from anabranch.cli.common import app
from anabranch.cli.workers import Lora, Model, TaskName, task_options

CheckpointPath = Annotated[
    str,
    typer.Argument(
        help="a checkpoint, or a run directory (its newest one): a folder or an fsspec URL", metavar="CHECKPOINT"
    ),
]


@app.command()
def sample(
    where: CheckpointPath,
    prompt: Annotated[str, typer.Option(help="text to continue")] = "def ",
    length: Annotated[
        int, typer.Option("--bytes", help="how much to generate, in the task's units (gpt: bytes)", min=1, max=65536)
    ] = 400,
    temperature: Annotated[float, typer.Option(min=0.0)] = 0.8,
    seed: Annotated[int, typer.Option()] = 0,
    task: TaskName = None,
    model: Model = None,
    lora: Lora = None,
) -> None:
    """Let a checkpointed model write a few lines."""
    from anabranch.commands.output.terminal import busy
    from anabranch.export.sample import sample_checkpoint

    options = task_options(model, None, lora)
    with busy(f"reading {where}, writing text"):
        text = sample_checkpoint(where, prompt, length, temperature, seed, task=task, options=options)
    typer.echo(text)


@app.command()
def export(
    where: CheckpointPath,
    out: Annotated[Path, typer.Argument(help="the folder to write: new, or empty", metavar="OUT")],
    format_: Annotated[
        Literal["hf", "safetensors", "gguf", "merged"],
        typer.Option(
            "--format",
            help="hf: for transformers' from_pretrained, or PEFT's; safetensors: tensors only; gguf: adapters for "
            "llama.cpp and Ollama; merged: adapters added to their base model",
        ),
    ] = "hf",
    config: Annotated[
        Path | None,
        typer.Option(help="config.json, or a folder with one (its tokenizer comes along); else what the run kept"),
    ] = None,
    max_shard_mb: Annotated[int, typer.Option(help="largest file, in 10⁶ bytes", min=1)] = 5000,
) -> None:
    """Write a checkpoint's model as a folder that other programs load."""
    from anabranch.commands.output.terminal import busy
    from anabranch.export.model_folder import ExportOptions, export_checkpoint

    with busy(f"reading {where}, checking it, writing {out}"):
        written = export_checkpoint(where, out, ExportOptions(format_, config, max_shard_mb))
    typer.echo(f"{out}: {', '.join(written)}")
