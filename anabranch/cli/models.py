"""Commands that preview training data or use a trained model."""

from __future__ import annotations

import json
import logging
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Literal

import typer

from anabranch._util import values
from anabranch._util.loops import run_async
from anabranch.cli import common
from anabranch.cli.script_python import continue_with_torch
from anabranch.cli.workers import Lora, Model, TaskName, task_options
from anabranch.errors import AnabranchError, UsageError
from anabranch.queue.client.url import SCHEMES, without_passwords

log = logging.getLogger("anabranch.export")

EXPORT_FOLDER = "weights"

_CHECKPOINT_HELP = "Checkpoint, or run directory (uses its newest checkpoint), as a path or fsspec URL; or a run URL."
CheckpointPath = Annotated[str, typer.Argument(help=_CHECKPOINT_HELP, metavar="CHECKPOINT")]


Best = Annotated[bool, typer.Option("--best", help="Use the checkpoint with the lowest held-out loss.")]


@common.app.command()
def checkpoints(
    where: Annotated[
        str,
        typer.Argument(
            help=f"Run directory, folder of checkpoints or run URL. {common.DEFAULT_RUN}",
            metavar="DIR",
            show_default=False,
        ),
    ] = "",
    as_json: common.AsJson = False,
) -> None:
    """List a run's checkpoints with their held-out losses."""
    from anabranch.admin.remote_checkpoints import list_remote
    from anabranch.checkpoints.listing import list_checkpoints

    where = common.located(where or common.default_folder() or str(common.RUN_DIR), accepts_copy=True)
    if _is_run_url(where):
        found = run_async(list_remote(common.run_url(where)))
    else:
        found = list_checkpoints(where)
    if as_json:
        typer.echo(json.dumps([checkpoint._asdict() for checkpoint in found]))
        return
    has_scores = any(checkpoint.score is not None for checkpoint in found)
    header = f"{'checkpoint':<22}{'tokens':>18}{'held-out loss':>16}"
    if has_scores:
        header += f"{'score (lower is better)':>26}"
    typer.echo(header)
    for checkpoint in found:
        line = f"{checkpoint.name:<22}{checkpoint.tokens:>18,}{_number_text(checkpoint.loss):>16}"
        if has_scores:
            line += f"{_number_text(checkpoint.score):>26}"
        if checkpoint.best:
            line += "  best"
        typer.echo(line)


def _number_text(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.4f}"


@common.app.command()
def jobs(
    directory: Annotated[
        str, typer.Argument(help=f"Run directory. {common.DEFAULT_RUN}", metavar="DIR", show_default=False)
    ] = "",
    as_json: common.AsJson = False,
) -> None:
    """List the jobs of a run directory, with their results and export commands."""
    from anabranch.admin.operate import posted_jobs
    from anabranch.host.scheduler.records import read_all
    from anabranch.terminal.tables import job_lines

    directory = directory or common.default_folder() or str(common.RUN_DIR)
    found = common.folder_of(directory)
    if found is not None and (found / "url").is_file():
        address = shlex.quote(directory if common.is_launch(directory) else str(found))
        listed = [job.shown(address, current=not job.closed) for job in read_all(found)]
    elif common.is_launch(directory):
        listed = run_async(posted_jobs(common.run_url(directory)))
    else:
        raise UsageError(f"{without_passwords(directory)}: not a run directory; `jobs` runs on the host's machine")
    typer.echo(json.dumps(listed) if as_json else "\n".join(job_lines(listed)))


def _is_run_url(where: str) -> bool:
    scheme, separator, _ = values.unquoted(where).partition("://")
    return bool(separator) and scheme.lower() in SCHEMES


@contextmanager
def _checkpoint(where: str, *, best: bool, current: bool = False) -> Iterator[str | Path]:
    """Yield a checkpoint to read during the block. With `current`, a run directory gives its current model."""
    from anabranch.checkpoints.listing import best_checkpoint
    from anabranch.commands import model_source

    named = where
    where = common.located(named, accepts_copy=True)
    if _is_run_url(where):
        with TemporaryDirectory(prefix="anabranch-") as scratch:
            yield run_async(model_source.download(common.run_url(where), Path(scratch), use_best=best))
    elif best:
        yield model_source.announce_best(best_checkpoint(where))
    elif current and (folder := common.folder_of(where)) is not None and (folder / "url").is_file():
        with TemporaryDirectory(prefix="anabranch-") as scratch:
            yield _current(named, folder, Path(scratch))
    else:
        yield where


def _current(where: str, folder: Path, scratch: Path) -> str | Path:
    from anabranch.commands import model_source
    from anabranch.host.run_setup.definition import run_in

    try:
        url = common.running_url(where)
        return run_async(model_source.current(url, common.located(where), scratch))
    except AnabranchError as error:  # The server has ended, perhaps only after it was found running.
        log.info("%s", error)
    run = run_in(folder)
    if run is None:
        return folder
    return run_async(model_source.current_at_rest(folder, run, scratch))


@common.app.command()
def preview(
    model: Annotated[Path | None, typer.Option(help="Model folder, or owner/name on the hub.")] = None,
    data: Annotated[Path | None, typer.Option(help="Data file or folder, or owner/name on the hub.")] = None,
    examples: Annotated[int, typer.Option(help="Number of examples to print.", min=0)] = 3,
    spec: common.SpecPath = None,
    overrides: common.Overrides = None,
) -> None:
    """Show the trained tokens and the lengths of chat data."""
    from anabranch.settings import load_spec
    from anabranch.workers.tasks.hf import HFTask

    options = load_spec(spec, overrides=["task.name=hf", *(overrides or ())]).task.options
    if not options.get("chat", spec is None):
        log.warning("these settings train on plain text; the preview shows the data with task.options.chat = true")
    for line in HFTask({**options, **task_options(model, data, None), "chat": True}).preview(examples):
        typer.echo(line)


@common.app.command()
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
    continue_with_torch()
    from anabranch.terminal.console import busy
    from anabranch.workers.export.sample import sample_checkpoint

    options = task_options(model, None, lora)
    with _checkpoint(where, best=best) as source, busy(f"reading {source}, generating text"):
        text = sample_checkpoint(source, prompt, length, temperature, seed, task=task, options=options)
    typer.echo(text)


@common.app.command()
def export(
    where: Annotated[
        str,
        typer.Argument(help=f"{_CHECKPOINT_HELP} {common.DEFAULT_RUN}", metavar="[CHECKPOINT]", show_default=False),
    ] = "",
    out: Annotated[
        Path | None,
        typer.Argument(
            help=f"Output folder. Must be new or empty. Default: {EXPORT_FOLDER}.",
            metavar="[OUT]",
            show_default=False,
        ),
    ] = None,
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

    A live run first gets a checkpoint of the current model. With the run's URL, the model is downloaded to TMPDIR.
    A single argument is the output folder.
    """
    from anabranch.terminal.console import busy
    from anabranch.workers.export.model_folder import ExportOptions, export_checkpoint

    if out is None:
        out = _only_argument(where)
        where = ""
    where = common.or_default(where) or str(common.RUN_DIR)
    if _is_run_url(common.located(where, accepts_copy=True)) and _is_taken(out):  # before a long download
        raise UsageError(f"{out} exists and is not an empty folder: choose a new one")
    with _checkpoint(where, best=best, current=True) as source, busy(f"reading {source}, checking it, writing {out}"):
        written = export_checkpoint(source, out, ExportOptions(format_, config, max_shard_mb))
    typer.echo(f"{out}: {', '.join(written)}")


def _is_taken(out: Path) -> bool:
    return out.exists() and (not out.is_dir() or any(out.iterdir()))


def _only_argument(text: str) -> Path:
    """Return the output folder. A user who has named only the run must not get another run's model."""
    out = values.folder(text or EXPORT_FOLDER)
    if text and ("://" in text or _is_taken(out)):
        shown = without_passwords(text)
        raise UsageError(f"{shown} is not a new or empty folder. If it is the checkpoint, add an output folder")
    return out
