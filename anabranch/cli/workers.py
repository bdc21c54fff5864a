"""Commands that join a run."""

from __future__ import annotations

from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from anabranch._util.system.signals import call_on_signals
from anabranch.cli.common import Url, app, run_url
from anabranch.errors import UsageError

if TYPE_CHECKING:
    from anabranch.serving.readings import Source


#: Section titles in `--help`.
TRAINED = "Task"
MACHINE = "This machine"
WATCHED = "Monitoring"
MEMORY = "Memory of the hf task"
SERVING = "Training alongside inference"

Name = Annotated[str | None, typer.Option(help="Member name in the run. Default: generated.")]
Label = Annotated[str, typer.Option(help="Free text for the status page.")]
Device = Annotated[str, typer.Option(help="Torch device: auto, cpu, cuda, cuda:1, mps or xpu.")]
Devices = Annotated[
    str, typer.Option(help="Torch device: auto, cpu, cuda, cuda:1, mps or xpu. all uses every GPU of this machine.")
]
Threads = Annotated[
    int | None, typer.Option(help="Number of torch threads. Default on CPU: 1.", min=1, rich_help_panel=MACHINE)
]
TaskName = Annotated[
    str | None,
    typer.Option("--task", help="Override the run's task: gpt, hf or package.module:Class.", rich_help_panel=TRAINED),
]
Model = Annotated[
    Path | None,
    typer.Option(
        help="Local model and tokenizer folder for the hf task. Overrides task.options.model.",
        rich_help_panel=TRAINED,
    ),
]
Data = Annotated[Path | None, typer.Option(help="Local data file or folder. Overrides task.options.data.")]
Column = Annotated[
    str | None,
    typer.Option(
        help="Text column of JSON lines or Parquet data. Overrides task.options.column.", rich_help_panel=TRAINED
    ),
]
Lora = Annotated[
    bool | None,
    typer.Option(
        "--lora/--no-lora",
        help="Train LoRA adapters or the full model (hf task). Overrides task.options.lora.",
        rich_help_panel=TRAINED,
    ),
]
Dtype = Annotated[
    Literal["auto", "float32", "bfloat16", "float16"] | None,
    typer.Option(help="Precision of computation and frozen weights. Default: by device.", rich_help_panel=MEMORY),
]
FourBit = Annotated[
    bool | None, typer.Option("--4bit/--no-4bit", help="Quantize frozen weights (QLoRA).", rich_help_panel=MEMORY)
]
Checkpointing = Annotated[
    bool | None, typer.Option(help="Recompute activations. Default: on GPUs.", rich_help_panel=MEMORY)
]
MicroBatchTokens = Annotated[
    int | None, typer.Option(help="Most tokens per forward pass. Default: 2048.", min=1, rich_help_panel=MEMORY)
]
DrainS = Annotated[
    float,
    typer.Option(
        "--drain-s", help="Seconds to finish in-flight work after SIGTERM.", min=0.0, rich_help_panel=MACHINE
    ),
]
Serving = Annotated[
    str | None,
    typer.Option(
        help="Metrics URL of an inference server on this machine. The worker synchronizes when its load is low.",
        metavar="http://localhost:8000/metrics",
        rich_help_panel=SERVING,
    ),
]
ServingMetrics = Annotated[
    str, typer.Option(help="Metric names: vllm, sglang, tgi, or a TOML file.", rich_help_panel=SERVING)
]
SloS = Annotated[
    float, typer.Option("--slo-s", help="Latency objective of requests, in seconds.", rich_help_panel=SERVING)
]
PressureFile = Annotated[
    Path | None,
    typer.Option(help="File with a load from 0 to 1, as an alternative to --serving.", rich_help_panel=SERVING),
]
Yields = Annotated[bool, typer.Option("--yield", help="Train less under inference load.", rich_help_panel=SERVING)]
Duty = Annotated[float, typer.Option(help="Fraction of the time spent training.")]
TrainedTask = Annotated[
    str | None,
    typer.Option(
        "--task",
        help="Override the run's task: gpt, hf, synthetic or package.module:Class.",
        rich_help_panel=TRAINED,
    ),
]
Items = Annotated[str | None, typer.Option(help="Items per step, or auto for the fastest size that fits in memory.")]
OffloadBase = Annotated[
    bool,
    typer.Option(
        "--offload-base",
        help="Keep the base weights in host memory. Saves 2 or 4 bytes per parameter on the device.",
        rich_help_panel=MACHINE,
    ),
]
OwnData = Annotated[
    bool,
    typer.Option(
        "--own-data", help="Sample local data instead of the ranges that the run assigns.", rich_help_panel=TRAINED
    ),
]
WarmStart = Annotated[
    bool,
    typer.Option(
        "--warm-start", help="Start from another worker's optimizer state, if available.", rich_help_panel=TRAINED
    ),
]
MaxUpload = Annotated[
    str | None,
    typer.Option(
        help="Upload limit for payloads, such as 20Mbit. Can also be set in the URL.", rich_help_panel=MACHINE
    ),
]
MaxDownload = Annotated[str | None, typer.Option(help="Download limit for payloads.", rich_help_panel=MACHINE)]
Spot = Annotated[
    str | None,
    typer.Option(
        help="Leave gracefully on a preemption notice from aws, azure or gcp.",
        metavar="CLOUD",
        rich_help_panel=MACHINE,
    ),
]
OnNotice = Annotated[
    str | None,
    typer.Option(
        help="Command to run while the worker leaves. ANABRANCH_NOTICE holds the reason.",
        metavar="COMMAND",
        rich_help_panel=MACHINE,
    ),
]
TraceFolder = Annotated[
    Path | None,
    typer.Option(
        "--diary", help="Record a training trace here, for `replay train`.", metavar="FOLDER", rich_help_panel=WATCHED
    ),
]
MetricsPort = Annotated[
    int | None, typer.Option(help="Port for Prometheus metrics.", min=1, max=65535, rich_help_panel=WATCHED)
]
MetricsHost = Annotated[
    str, typer.Option(help="Metrics address. 0.0.0.0 allows remote access.", rich_help_panel=WATCHED)
]


@app.command()
def worker(
    url: Url = "",
    name: Name = None,
    label: Label = "",
    device: Devices = "auto",
    threads: Threads = None,
    duty: Duty = 1.0,
    task: TrainedTask = None,
    batch: Items = None,
    offload_base: OffloadBase = False,
    own_data: OwnData = False,
    warm_start: WarmStart = False,
    max_upload: MaxUpload = None,
    max_download: MaxDownload = None,
    model: Model = None,
    data: Data = None,
    column: Column = None,
    lora: Lora = None,
    dtype: Dtype = None,
    load_in_4bit: FourBit = None,
    gradient_checkpointing: Checkpointing = None,
    micro_batch_tokens: MicroBatchTokens = None,
    drain_s: DrainS = 10.0,
    spot: Spot = None,
    on_notice: OnNotice = None,
    trace: TraceFolder = None,
    serving: Serving = None,
    serving_metrics: ServingMetrics = "vllm",
    slo_s: SloS = 1.0,
    pressure_file: PressureFile = None,
    yields: Yields = False,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = "127.0.0.1",
) -> None:
    """Join a run and train."""
    from anabranch.frontends.task_runner.member_options import MemberOptions
    from anabranch.frontends.task_runner.run import run_worker
    from anabranch.workers.spot import watch

    source = _source(serving, pressure_file, serving_metrics, slo_s, yields)
    local = task_options(
        model,
        data,
        lora,
        column,
        dtype=dtype,
        load_in_4bit=load_in_4bit,
        gradient_checkpointing=gradient_checkpointing,
        micro_batch_tokens=micro_batch_tokens,
    )
    options = MemberOptions(
        name,
        label,
        device,
        threads,
        duty,
        task=task,
        batch=batch,
        offload_base=offload_base,
        own_data=own_data,
        warm_start=warm_start,
        task_options=local,
        trace=trace,
        serving=source,
        metrics_host=metrics_host,
        metrics_port=metrics_port,
    )
    where = run_url(url).limited(max_upload, max_download)
    ending = _ending(drain_s, on_notice)
    if spot is not None:
        watch(spot, ending.ask)
    run_worker(where, options, ending)


@app.command()
def evaluator(
    url: Url = "",
    name: Name = None,
    label: Label = "",
    device: Device = "auto",
    threads: Threads = None,
    every_s: Annotated[float, typer.Option(help="Seconds between evaluations.", min=0.1)] = 5.0,
    task: TaskName = None,
    model: Model = None,
    data: Data = None,
    column: Column = None,
    lora: Lora = None,
    dtype: Dtype = None,
    load_in_4bit: FourBit = None,
    prompt: Annotated[
        str | None, typer.Option(help="Log the global model's continuation of this text at each evaluation.")
    ] = None,
    samples: Annotated[
        Path | None, typer.Option(help="Also write the continuations here, as JSON lines.", metavar="FILE")
    ] = None,
    temperature: Annotated[float, typer.Option(help="Sampling temperature. 0 is greedy.", min=0.0)] = 0.8,
    drain_s: DrainS = 10.0,
) -> None:
    """Measure the global model's held-out loss, without training."""
    from anabranch.frontends.task_runner.member_options import MemberOptions
    from anabranch.frontends.task_runner.run import run_evaluator

    if device == "all":
        raise UsageError("--device all is for workers; an evaluator uses one device, such as auto or cuda:1")
    local = task_options(model, data, lora, column, dtype=dtype, load_in_4bit=load_in_4bit)
    options = MemberOptions(
        name,
        label,
        device,
        threads,
        every_s=every_s,
        task=task,
        prompt=prompt,
        samples=samples,
        temperature=temperature,
        task_options=local,
    )
    run_evaluator(run_url(url), options, _ending(drain_s))


def _source(url: str | None, file: Path | None, metrics: str, slo_s: float, yields: bool) -> Source | None:
    """Build the source of inference load from the `worker` options."""
    from anabranch.serving.readings import Source

    if url is not None and file is not None:
        raise UsageError("--serving and --pressure-file cannot be combined: choose one")
    where = url if url is not None else file
    if where is not None:
        return Source(where, metrics, slo_s, yields)
    if yields:
        raise UsageError("--yield requires --serving or --pressure-file")
    return None


def task_options(
    model: Path | None, data: Path | None, lora: bool | None, column: str | None = None, **more: object
) -> dict[str, Any]:
    """Collect the local options that override the run's task options."""
    options = {"model": model, "data": data, "column": column, "lora": lora, **more}
    # Forward slashes keep owner/name a hub name on Windows, and work in its paths too.
    return {
        key: value.as_posix() if isinstance(value, PurePath) else value
        for key, value in options.items()
        if value is not None
    }


def _ending(drain_s: float, on_notice: str | None = None) -> Any:
    """Install signal handlers that request a graceful shutdown."""
    from anabranch.frontends.task_runner.shutdown import Ending

    ending = Ending(drain_s, on_notice)
    call_on_signals(ending.ask)
    return ending
