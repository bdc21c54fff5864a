"""Checks a member's packages and obtains its data, before it downloads or loads a model."""

from __future__ import annotations

from dataclasses import replace

from anabranch._util.loops import run_async
from anabranch._util.values import folder
from anabranch.errors import UsageError
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.installation import check_requirements
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.shared_data import DATA_OPTIONS
from anabranch.spec import RunSpec, TaskSpec
from anabranch.workers.data.download import fetch_shared
from anabranch.workers.tasks.data_paths import data_option, local_data


def prepare(url: RunUrl, spec: RunSpec, options: MemberOptions, *, evaluates: bool = False) -> MemberOptions:
    """Return the options with the paths of any shared data. `--data` and `--own-data` take precedence over it."""
    check_requirements(_local_task(spec, options))
    wanted = [key for key in DATA_OPTIONS if key not in options.task_options]
    if wanted and not options.own_data:
        shared = run_async(fetch_shared(url, spec.task.options, wanted))
        options = replace(options, task_options={**options.task_options, **shared})
    task = _local_task(spec, options)
    if evaluates and task.options.get("eval_data"):
        key = "eval_data"
    else:
        key = "data"
    path = local_data(task, key)
    if path and not folder(path).exists():
        if key in options.task_options:
            raise UsageError(f"--data {path}: no such file or folder")
        raise UsageError(
            f"task.options.{key} = {path!r} is not on this machine: "
            + ("pass its path with --data" if key == "data" else "copy it here")
            + ("" if options.own_data else ", or ask the run's owner to run `anabranch share`")
        )
    return options


def uses_standard_library(spec: RunSpec, options: MemberOptions) -> bool:
    """Whether the member runs the default task on its default data, which differs between Python versions. A
    fine-tuning worker without data has more likely forgotten `--data`, and must be refused."""
    task = _local_task(spec, options)
    return task.name == "gpt" and not data_option(task, "data")


def _local_task(spec: RunSpec, options: MemberOptions) -> TaskSpec:
    changes = {"name": options.task or spec.task.name, "options": {**spec.task.options, **options.task_options}}
    return spec.task.model_copy(update=changes)
