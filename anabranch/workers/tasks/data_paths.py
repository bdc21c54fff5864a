"""Finds the local files that a built-in task reads. It needs no torch."""

from __future__ import annotations

from anabranch.spec import TaskSpec
from anabranch.workers.data.repositories import is_on_hub
from anabranch.workers.tasks.named import BUILT_IN


def data_option(task: TaskSpec, key: str) -> str:
    """Return the task's option `key` as text, or "" if it names no data."""
    value = task.options.get(key)
    if value in (None, "none"):
        return ""
    return str(value)


def local_data(task: TaskSpec, key: str = "data") -> str:
    """Return the path that a built-in task reads, or "" if it needs no local files."""
    if task.name not in BUILT_IN:
        return ""
    name = data_option(task, key)
    if task.name == "hf" and is_on_hub(name):
        return ""
    return name
