"""Lets a script's process skip its pushes to Hugging Face's Hub, as it must while it has earlier weights.

A late worker's script passes through the epochs that the job has done, and would upload each of them again.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, partial
from types import ModuleType
from typing import Any

from anabranch.hook import marks
from anabranch.hook.wrapping import wrap_function

MODULE = "huggingface_hub.hf_api"

_CHANGES = ("create_", "upload_", "preupload_", "delete_", "update_", "move_", "super_squash_", "sync_", "batch_")
_COMMITS = ("create_commit", "upload_file", "upload_folder", "delete_file", "delete_files", "delete_folder")

#: Pushes are skipped while this has any reason, which completes "because …".
reasons_to_skip: set[str] = set()


def watch(hub: ModuleType) -> None:
    """Wrap all functions that change the Hub. Those of transformers, diffusers and PEFT end in these."""
    for name in [name for name in vars(hub.HfApi) if name.startswith(_CHANGES)]:
        wrap_function(hub.HfApi, name, partial(_change, hub))
        if hasattr(hub, name):
            setattr(hub, name, getattr(hub.api, name))


def _change(hub: ModuleType, method: Callable[..., Any], api: Any, /, *args: Any, **named: Any) -> Any:
    if method.__name__ in _COMMITS:
        marks.set_own(marks.SKIPPED_PUSH, is_set=bool(reasons_to_skip))
    reason = min(reasons_to_skip, default="")
    if not reason:
        return method(api, *args, **named)
    _announce(reason)
    result = _stand_in_result(hub, method.__name__, named.get("repo_id") or (args[0] if args else ""))
    if not named.get("run_as_future"):
        return result
    future: Future[Any] = Future()
    future.set_result(result)
    return future


@cache
def _announce(reason: str) -> None:
    sys.stderr.write(f"anabranch: a push to the Hub is skipped, because {reason}\n")


def _stand_in_result(hub: ModuleType, method: str, repository: str) -> Any:
    """A script may go on with the name of its repository, or print the address of its commit."""
    if method != "create_repo" and method not in _COMMITS:
        return None
    name = repository if "/" in repository else f"user/{repository}"
    url = f"{hub.api.endpoint}/{name}"
    if method == "create_repo":
        return hub.RepoUrl(url)
    return hub.CommitInfo(f"{url}/commit/main", "", "", "main")
