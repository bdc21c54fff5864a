"""Keeps the script of a brief run from opening a run in a tracker, and from pushing to Hugging Face's Hub."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from anabranch.hook.trackers import hub_pushes
from anabranch.hook.wrapping import wrap_function

#: A script's own arguments can override these, so the most common services are wrapped too.
VARIABLES = {
    "WANDB_MODE": "disabled",
    "COMET_MODE": "offline",
    "COMET_START_ONLINE": "0",
    "NEPTUNE_MODE": "offline",
    "CLEARML_OFFLINE_MODE": "1",
    "SWANLAB_MODE": "disabled",
}


def _disable_wandb(wandb: ModuleType) -> None:
    def init(original: Any, *args: Any, **named: Any) -> Any:
        return original(*args, **named | {"mode": "disabled"})

    if hasattr(wandb, "sdk"):  # Otherwise the project has a module of this name.
        wrap_function(wandb, "init", init)


def _divert_mlflow(kind: str, registry: ModuleType) -> None:
    """Every client gets its store of runs or of models here, whichever server the script has named."""
    uri = Path(tempfile.gettempdir(), "mlruns").as_uri()
    os.environ["MLFLOW_ALLOW_FILE_STORE"] = "true"
    for name in ("MLFLOW_RUN_ID", "MLFLOW_EXPERIMENT_ID"):
        os.environ.pop(name, None)
    wrap_function(getattr(registry, kind), "get_store", lambda get, self, *_, **__: get(self, uri, uri))


def _disable_pushes(hub: ModuleType) -> None:
    hub_pushes.reasons_to_skip.add("this is only an estimate")
    hub_pushes.watch(hub)


#: What to do with each module once it is imported.
AFTER_IMPORT: dict[str, Callable[[ModuleType], None]] = {
    "wandb": _disable_wandb,
    "mlflow.tracking._tracking_service.registry": partial(_divert_mlflow, "TrackingStoreRegistry"),
    "mlflow.tracking._model_registry.registry": partial(_divert_mlflow, "ModelRegistryStoreRegistry"),
    hub_pushes.MODULE: _disable_pushes,
}
