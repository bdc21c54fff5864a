"""Commands that use a trained model."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from anabranch.cli.common import app
from anabranch.cli.workers import Lora, Model, TaskName, task_options

CheckpointPath = Annotated[
    str,
    typer.Argument(
        help="Checkpoint, or run directory (uses its newest checkpoint), as a path or fsspec URL.",
        metavar="CHECKPOINT",
    ),
]


@app.command()
def sample(
    where: CheckpointPath,
    prompt: Annotated[str, typer.Option(help="Text to continue.")] = "def ",
    length: Annotated[
        int, typer.Option("--bytes", help="Number of tokens to generate (bytes for the gpt task).", min=1, max=65536)
    ] = 400,
    temperature: Annotated[float, typer.Option(help="Sampling temperature. 0 is greedy.", min=0.0)] = 0.8,
    seed: Annotated[int, typer.Option(help="Random seed.")] = 0,
    task: TaskName = None,
    model: Model = None,
    lora: Lora = None,
) -> None:
    """Generate text from a checkpoint."""
    from anabranch.commands.output.terminal import busy
    from anabranch.workers.export.sample import sample_checkpoint

    options = task_options(model, None, lora)
    with busy(f"reading {where}, generating text"):
        text = sample_checkpoint(where, prompt, length, temperature, seed, task=task, options=options)
    typer.echo(text)


@app.command()
def export(
    where: CheckpointPath,
    out: Annotated[Path, typer.Argument(help="Output folder. Must be new or empty.", metavar="OUT")],
    format_: Annotated[
        Literal["hf", "safetensors", "gguf", "merged"],
        typer.Option(
            "--format",
            help="hf: for from_pretrained of transformers or PEFT. safetensors: tensors only. gguf: adapters for "
            "llama.cpp and Ollama. merged: adapters merged into their base model.",
        ),
    ] = "hf",
    config: Annotated[
        Path | None,
        typer.Option(help="config.json, or a folder with it and a tokenizer. Default: the config stored in the run."),
    ] = None,
    max_shard_mb: Annotated[int, typer.Option(help="Maximum size of a weights file, in 10⁶ bytes.", min=1)] = 5000,
) -> None:
    """Export a checkpoint in a format that other tools load."""
    from anabranch.commands.output.terminal import busy
    from anabranch.workers.export.model_folder import ExportOptions, export_checkpoint

    with busy(f"reading {where}, checking it, writing {out}"):
        written = export_checkpoint(where, out, ExportOptions(format_, config, max_shard_mb))
    typer.echo(f"{out}: {', '.join(written)}")
