"""Lets only one worker of a job push to Hugging Face's Hub, and tells a script whether it is that one.

A worker that catches up never is, because its script passes through the epochs that the job has done.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, partial
from types import ModuleType
from typing import Any

from anabranch.hook import marks
from anabranch.hook.trackers.runs import script_runs, show
from anabranch.hook.wrapping import wrap_function

MODULE = "huggingface_hub.hf_api"

_CHANGES = ("create_", "upload_", "preupload_", "delete_", "update_", "move_", "super_squash_", "sync_", "batch_")
_COMMITS = ("create_commit", "upload_file", "upload_folder", "delete_file", "delete_files", "delete_folder")

#: Pushes are skipped while this has any reason, which completes "because …".
reasons_to_skip: set[str] = set()


def is_sender() -> bool:
    """Return whether this process should send what a job must send only once, such as an upload to S3.

    Of a job's workers, exactly one is the sender at any time. It stays so after the training, and `launch --on`
    waits for its script to end. The answer is always True before the training, and in a script that runs alone.
    """
    reason = _reason_to_skip()
    marks.set_own(marks.SKIPPED_PUSH, is_set=bool(reason))
    return not reason


def _reason_to_skip() -> str:
    if reasons_to_skip:
        return min(reasons_to_skip)
    return "" if script_runs.choose_sender() else "another worker makes the job's uploads"


def watch(hub: ModuleType) -> None:
    """Wrap all functions that change the Hub. Those of transformers, diffusers and PEFT end in these."""
    for name in [name for name in vars(hub.HfApi) if name.startswith(_CHANGES)]:
        wrap_function(hub.HfApi, name, partial(_change, hub))
        if hasattr(hub, name):
            setattr(hub, name, getattr(hub.api, name))


def _change(hub: ModuleType, method: Callable[..., Any], api: Any, /, *args: Any, **named: Any) -> Any:
    """Run a method that changes a repository, or return a stand-in result if this worker must not push."""
    reason = _reason_to_skip()
    if method.__name__ in _COMMITS:
        marks.set_own(marks.SKIPPED_PUSH, is_set=bool(reason))
    # Every script may go on to read its repository, even before the sender has created that.
    is_needed = method.__name__ == "create_repo" and named.get("exist_ok") and not reasons_to_skip
    if not reason or is_needed:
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
    show(f"a push to the Hub is skipped, because {reason}")


def _stand_in_result(hub: ModuleType, method: str, repository: str) -> Any:
    """A script may go on with the name of its repository, or print the address of its commit."""
    if method != "create_repo" and method not in _COMMITS:
        return None
    name = repository if "/" in repository else f"user/{repository}"
    url = f"{hub.api.endpoint}/{name}"
    if method == "create_repo":
        return hub.RepoUrl(url)
    return hub.CommitInfo(f"{url}/commit/main", "", "", "main")
