"""Pins a hub model to the commit that the run's first worker loaded, because frozen weights are not synchronized."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from anabranch.spec import TaskSpec


def pinned_revision(description: Mapping[str, Any], model: object) -> str | None:
    """Return the commit of `model` that a run's model description records, if any."""
    revision = description.get("revision")
    is_commit = isinstance(revision, str) and re.fullmatch("[0-9a-f]{40}", revision)  # A worker wrote it.
    if is_commit and model == description.get("name"):
        return revision
    return None


def with_revision(
    task: TaskSpec, override: str | None, local: Mapping[str, Any], description: Mapping[str, Any]
) -> dict[str, Any]:
    """Add the revision to load to a member's `local` options. The first three arguments are those of `load_task`."""
    if (override or task.name) != "hf":
        return dict(local)
    model = local.get("model", task.options.get("model"))
    revision = pinned_revision(description, model)
    if revision:
        return {**local, "revision": revision}
    if "revision" in task.options and model != task.options.get("model", model):
        return {**local, "revision": ""}  # The run's revision belongs to another repository.
    return dict(local)
