"""Commands that preview training data or use a trained model."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Annotated, Literal

import typer

from anabranch._util.loops import run_async
from anabranch.cli.common import HOME, AsJson, Overrides, SpecPath, app, folder_of, running_url
from anabranch.cli.workers import Lora, Model, TaskName, task_options
from anabranch.errors import AnabranchError

log = logging.getLogger("anabranch.export")

CheckpointPath = Annotated[
    str,
    typer.Argument(
        help="Checkpoint, or run directory (uses its newest checkpoint), as a path or fsspec URL.",
        metavar="CHECKPOINT",
    ),
]


Best = Annotated[bool, typer.Option("--best", help="Use the checkpoint with the lowest held-out loss.")]


@app.command()
def checkpoints(
    where: Annotated[str, typer.Argument(help="Run directory or folder of checkpoints.", metavar="DIR")] = str(HOME),
    as_json: AsJson = False,
) -> None:
    """List a run's checkpoints with their held-out losses."""
    from anabranch.checkpoints.listing import list_checkpoints

    found = list_checkpoints(where)
    if as_json:
        typer.echo(json.dumps([one._asdict() for one in found]))
        return
    typer.echo(f"{'checkpoint':<22}{'tokens':>18}{'held-out loss':>16}")
    for one in found:
        loss = "-" if one.loss is None else f"{one.loss:.4f}"
        typer.echo(f"{one.name:<22}{one.tokens:>18,}{loss:>16}{'  best' * one.best}")


def _best(where: str) -> str:
    from anabranch.checkpoints.listing import best_checkpoint

    best = best_checkpoint(where)
    log.info("the best checkpoint has a held-out loss of %.4f, at %s tokens", best.loss, f"{best.tokens:,}")
    return best.location


@app.command()
def preview(
    model: Annotated[Path | None, typer.Option(help="Model folder, or owner/name on the hub.")] = None,
    data: Annotated[Path | None, typer.Option(help="Data file or folder, or owner/name on the hub.")] = None,
    examples: Annotated[int, typer.Option(help="Number of examples to print.", min=0)] = 3,
    spec: SpecPath = None,
    overrides: Overrides = None,
) -> None:
    """Show the trained tokens and the lengths of chat data."""
    from anabranch.settings import load_spec
    from anabranch.workers.tasks.hf import HFTask

    options = load_spec(spec, overrides=["task.name=hf", *(overrides or ())]).task.options
    if not options.get("chat", spec is None):
        log.warning("these settings train on plain text; the preview shows the data with task.options.chat = true")
    for line in HFTask({**options, **task_options(model, data, None), "chat": True}).preview(examples):
        typer.echo(line)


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
    best: Best = False,
) -> None:
    """Generate text from a checkpoint."""
    from anabranch.commands.output.terminal import busy
    from anabranch.workers.export.sample import sample_checkpoint

    where, options = _best(where) if best else where, task_options(model, None, lora)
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
    best: Best = False,
) -> None:
    """Export a checkpoint in a format that other tools load.

    The directory of a live run first gets a checkpoint of the current model.
    """
    from anabranch.commands.output.terminal import busy
    from anabranch.workers.export.model_folder import ExportOptions, export_checkpoint

    if best:
        where = _best(where)
    elif (folder := folder_of(where)) is not None and (folder / "url").is_file():
        run_async(_checkpoint_if_live(where))
    with busy(f"reading {where}, checking it, writing {out}"):
        written = export_checkpoint(where, out, ExportOptions(format_, config, max_shard_mb))
    typer.echo(f"{out}: {', '.join(written)}")


async def _checkpoint_if_live(where: str) -> None:
    from anabranch.commands.operate import obeyed, status

    try:
        url = running_url(where)
        shown = await status(url)
        if shown["leader"] and shown["phase"] not in ("starting", "stopped"):
            await obeyed(url, "checkpoint", log.info)
    except AnabranchError as error:
        log.info("using the newest existing checkpoint: %s", error)
