"""Keeps the script of a brief run from opening a run in a tracker, and from pushing to Hugging Face's Hub."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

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
_HUB_CHANGES = ("create_", "upload_", "preupload_", "delete_", "update_", "move_", "super_squash_", "sync_", "batch_")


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
    for name in [name for name in vars(hub.HfApi) if name.startswith(_HUB_CHANGES)]:
        wrap_function(hub.HfApi, name, partial(_pretend, hub))
        if hasattr(hub, name):
            setattr(hub, name, getattr(hub.api, name))


def _pretend(hub: ModuleType, method: Any, api: Any, /, *args: Any, **named: Any) -> Any:
    result = None
    if method.__name__ == "create_repo":
        name = args[0] if args else named["repo_id"]
        result = hub.RepoUrl(f"{api.endpoint}/{name if '/' in name else f'user/{name}'}", endpoint=api.endpoint)
    if not named.get("run_as_future"):
        return result
    future: Future[Any] = Future()
    future.set_result(result)
    return future


#: What to do with each module once it is imported.
AFTER_IMPORT: dict[str, Callable[[ModuleType], None]] = {
    "wandb": _disable_wandb,
    "mlflow.tracking._tracking_service.registry": partial(_divert_mlflow, "TrackingStoreRegistry"),
    "mlflow.tracking._model_registry.registry": partial(_divert_mlflow, "ModelRegistryStoreRegistry"),
    "huggingface_hub.hf_api": _disable_pushes,
}
