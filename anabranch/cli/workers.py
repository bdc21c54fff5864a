"""Commands that take part in a run."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from anabranch.cli.common import Url, app, run_url
from anabranch.commands.signals import call_on_signals
from anabranch.errors import UsageError

if TYPE_CHECKING:
    from anabranch.serving.readings import Source


#: Sections of `--help`; the usual options stand before them.
TRAINED, MACHINE, WATCHED = "What it trains", "This machine", "Who watches"
SERVING = "A machine that also serves requests"

Name = Annotated[str | None, typer.Option(help="this member's name in the run; made up by default")]
Label = Annotated[str, typer.Option(help="free text for the status page")]
Device = Annotated[str, typer.Option(help="auto, cpu, cuda, cuda:1, mps, xpu")]
Threads = Annotated[
    int | None, typer.Option(help="torch threads; 1 by default on cpu", min=1, rich_help_panel=MACHINE)
]
TaskName = Annotated[
    str | None,
    typer.Option("--task", help="gpt, hf or package.module:Class instead of the run's task", rich_help_panel=TRAINED),
]
Model = Annotated[
    Path | None,
    typer.Option(
        help="task hf: folder of the model and its tokenizer on this machine, instead of task.options.model",
        rich_help_panel=TRAINED,
    ),
]
Data = Annotated[
    Path | None, typer.Option(help="text on this machine, a folder or a file, instead of task.options.data")
]
Column = Annotated[
    str | None,
    typer.Option(
        help="of JSON lines or Parquet in --data: which one is the text, instead of task.options.column",
        rich_help_panel=TRAINED,
    ),
]
Lora = Annotated[
    bool | None,
    typer.Option(
        "--lora/--no-lora",
        help="task hf: train adapters only, or everything; else task.options.lora",
        rich_help_panel=TRAINED,
    ),
]
DrainS = Annotated[
    float,
    typer.Option(
        "--drain-s", help="seconds to finish what is in flight at SIGTERM", min=0.0, rich_help_panel=MACHINE
    ),
]
Serving = Annotated[
    str | None,
    typer.Option(
        help="this machine also serves requests, and says here how busy it is: the worker synchronizes when that "
        "hurts least",
        metavar="http://localhost:8000/metrics",
        rich_help_panel=SERVING,
    ),
]
ServingMetrics = Annotated[
    str, typer.Option(help="whose names the figures have: vllm, sglang, tgi, or a TOML file", rich_help_panel=SERVING)
]
SloS = Annotated[
    float, typer.Option("--slo-s", help="latency above which an answer is late", rich_help_panel=SERVING)
]
PressureFile = Annotated[
    Path | None,
    typer.Option(help="instead of --serving: a file that has a number from 0 to 1", rich_help_panel=SERVING),
]
Yields = Annotated[bool, typer.Option("--yield", help="train less while there are requests", rich_help_panel=SERVING)]
Duty = Annotated[float, typer.Option(help="share of the time spent training")]
TrainedTask = Annotated[
    str | None,
    typer.Option(
        "--task", help="gpt, hf or package.module:Class instead of the run's task; or synthetic",
        rich_help_panel=TRAINED,
    ),
]  # fmt: skip
Batch = Annotated[str | None, typer.Option(help="items per step, or auto: what trains most tokens/s of what fits")]
OffloadBase = Annotated[
    bool,
    typer.Option(
        "--offload-base", help="keep the base on the host: saves 4 bytes per parameter", rich_help_panel=MACHINE
    ),
]
OwnData = Annotated[
    bool,
    typer.Option(
        "--own-data", help="train on data of this machine, not on what the run hands out", rich_help_panel=TRAINED
    ),
]
WarmStart = Annotated[
    bool,
    typer.Option(
        "--warm-start",
        help="begin with the optimizer state of another worker, if one has it",
        rich_help_panel=TRAINED,
    ),
]
MaxUpload = Annotated[
    str | None,
    typer.Option(
        help="what payloads may take of this machine's network, as 20Mbit; also in the URL", rich_help_panel=MACHINE
    ),
]
MaxDownload = Annotated[str | None, typer.Option(help="the same for what comes in", rich_help_panel=MACHINE)]
Spot = Annotated[
    str | None,
    typer.Option(
        help="leave in order when this cloud takes its machine back: aws, azure or gcp", metavar="CLOUD",
        rich_help_panel=MACHINE,
    ),
]  # fmt: skip
OnNotice = Annotated[
    str | None,
    typer.Option(
        help="run this when the worker is asked to leave, beside its last work; ANABRANCH_NOTICE says why",
        metavar="COMMAND", rich_help_panel=MACHINE,
    ),
]  # fmt: skip
Diary = Annotated[
    Path | None,
    typer.Option(help="write down there what `replay train` needs", metavar="FOLDER", rich_help_panel=WATCHED),
]
MetricsPort = Annotated[
    int | None, typer.Option(help="answer Prometheus there", min=1, max=65535, rich_help_panel=WATCHED)
]
MetricsHost = Annotated[str, typer.Option(help="where; 0.0.0.0: from elsewhere, too", rich_help_panel=WATCHED)]


@app.command()
def worker(
    url: Url = "",
    name: Name = None,
    label: Label = "",
    device: Device = "auto",
    threads: Threads = None,
    duty: Duty = 1.0,
    task: TrainedTask = None,
    batch: Batch = None,
    offload_base: OffloadBase = False,
    own_data: OwnData = False,
    warm_start: WarmStart = False,
    max_upload: MaxUpload = None,
    max_download: MaxDownload = None,
    model: Model = None,
    data: Data = None,
    column: Column = None,
    lora: Lora = None,
    drain_s: DrainS = 10.0,
    spot: Spot = None,
    on_notice: OnNotice = None,
    diary: Diary = None,
    serving: Serving = None,
    serving_metrics: ServingMetrics = "vllm",
    slo_s: SloS = 1.0,
    pressure_file: PressureFile = None,
    yields: Yields = False,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = "127.0.0.1",
) -> None:
    """Join a run and train."""
    from anabranch.workers.process.member_options import MemberOptions
    from anabranch.workers.process.run import run_worker
    from anabranch.workers.spot import watch

    source = _source(serving, pressure_file, serving_metrics, slo_s, yields)
    options = MemberOptions(
        name, label, device, threads, duty, task=task, batch=batch, offload_base=offload_base, own_data=own_data,
        warm_start=warm_start, task_options=task_options(model, data, lora, column), diary=diary, serving=source,
        metrics_host=metrics_host, metrics_port=metrics_port,
    )  # fmt: skip
    where, ending = run_url(url).limited(max_upload, max_download), _ending(drain_s, on_notice)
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
    every_s: Annotated[float, typer.Option(help="seconds between two measurements", min=0.1)] = 5.0,
    task: TaskName = None,
    model: Model = None,
    data: Data = None,
    column: Column = None,
    lora: Lora = None,
    prompt: Annotated[
        str | None, typer.Option(help="log how the global model continues this text, at each measurement")
    ] = None,
    samples: Annotated[
        Path | None, typer.Option(help="write these texts there, too, as JSON lines", metavar="FILE")
    ] = None,
    temperature: Annotated[float, typer.Option(help="of these texts; 0: the likeliest", min=0.0)] = 0.8,
    drain_s: DrainS = 10.0,
) -> None:
    """Join a run without contributing: measure held-out loss of the global model."""
    from anabranch.workers.process.member_options import MemberOptions
    from anabranch.workers.process.run import run_evaluator

    options = MemberOptions(
        name, label, device, threads, every_s=every_s, task=task, prompt=prompt, samples=samples,
        temperature=temperature, task_options=task_options(model, data, lora, column),
    )  # fmt: skip
    run_evaluator(run_url(url), options, _ending(drain_s))


def _source(url: str | None, file: Path | None, metrics: str, slo_s: float, yields: bool) -> Source | None:
    """What `worker` was told about the requests that its machine serves."""
    from anabranch.serving.readings import Source

    if url is not None and file is not None:
        raise UsageError("--serving and --pressure-file say the same thing: choose one")
    if (where := url if url is not None else file) is not None:
        return Source(where, metrics, slo_s, yields)
    if yields:
        raise UsageError("--yield needs to know to what: --serving, or --pressure-file")
    return None


def task_options(
    model: Path | None, data: Path | None, lora: bool | None, column: str | None = None
) -> dict[str, Any]:
    """What a machine says about the task goes before what the run says."""
    given = {"model": model, "data": data, "column": column, "lora": lora}
    return {
        key: str(value) if isinstance(value, Path) else value for key, value in given.items() if value is not None
    }


def _ending(drain_s: float, on_notice: str | None = None) -> Any:
    """What the first signal asks a member for, from now on."""
    from anabranch.workers.process.shutdown import Ending

    ending = Ending(drain_s, on_notice)
    call_on_signals(ending.ask)
    return ending
