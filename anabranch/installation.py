"""The packages that a run's workers need, and the command that installs this version of Anabranch with them."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from contextlib import suppress
from functools import cache
from importlib import metadata
from importlib.util import find_spec
from urllib.parse import urlsplit
from urllib.request import url2pathname

from anabranch._version import VERSION
from anabranch.errors import UsageError
from anabranch.spec import SYNTHETIC, TaskSpec

_GIT_S = 5.0


def requirements(task: TaskSpec) -> dict[str, str]:
    """Map each optional package that the task imports to the extra that installs it, or to "" if none does."""
    needed = {} if task.name == SYNTHETIC else {"torch": "worker"}
    options = task.options
    if task.name == "hf":
        needed["transformers"] = "hf"
        needed |= {package: "hf" for package, option in (("peft", "lora"), ("trl", "chat")) if options.get(option)}
        if options.get("load_in_4bit"):
            needed["bitsandbytes"] = ""
        if options.get("data_config") or options.get("split"):
            needed["datasets"] = "datasets"
    if task.name in ("gpt", "hf") and str(options.get("data")).lower().endswith(".parquet"):
        needed["pyarrow"] = "datasets"
    return needed


def check_requirements(task: TaskSpec) -> None:
    """Raise one `UsageError` that names all missing packages."""
    missing = [package for package in requirements(task) if find_spec(package) is None]
    if missing:
        verb = "is" if len(missing) == 1 else "are"
        raise UsageError(f"{', '.join(missing)} {verb} not installed; run: {install_command(task)}")


def install_command(task: TaskSpec) -> str:
    """Return a pip command. It always names a source, because the project is not on PyPI."""
    needed = requirements(task)
    names = ",".join(dict.fromkeys(filter(None, needed.values())))
    others = "".join(f" {package}" for package, extra in needed.items() if not extra)
    extras = f"[{names}]" if names else ""
    source = _own_source()
    if source:
        return f"pip install {shlex.quote(f'anabranch{extras} @ {source}')}{others}"
    return f"pip install '.{extras}'{others}  # in a checkout of Anabranch {VERSION}"


@cache
def _own_source() -> str:
    for found in metadata.distributions(name="anabranch"):  # A checkout's egg-info may come first.
        record = found.read_text("direct_url.json")
        if record:
            return source_of(record)
    return ""


def source_of(record: str) -> str:
    """Convert an installer's `direct_url.json` to a source that other machines can reach, or to ""."""
    with suppress(ValueError, KeyError, OSError, subprocess.SubprocessError):
        origin = json.loads(record)
        url = origin["url"]
        commit = origin.get("vcs_info", {}).get("commit_id")
        if "dir_info" in origin:
            checkout = url2pathname(urlsplit(url).path)
            if not _git(checkout, "branch", "--remotes", "--contains", "HEAD", "--list", "origin/*"):
                return ""  # The commit was never pushed.
            url = _git(checkout, "remote", "get-url", "origin")
            commit = _git(checkout, "rev-parse", "HEAD")
        remote = _shareable(url)
        if remote:
            if commit:
                return f"git+{remote}@{commit}"
            return remote
    return ""


def _shareable(url: str) -> str:
    """Return a network URL without its credentials, or "" for a local path."""
    parts = urlsplit(re.sub(r"^(\w+@[\w.-]+):/?", r"ssh://\1/", url))
    if parts.scheme not in ("http", "https", "ssh", "git") or parts.query:  # A query may hold an access token.
        return ""
    if parts.scheme == "ssh" and parts.username:
        user = f"{parts.username}@"
    else:
        user = ""
    return f"{parts.scheme}://{user}{parts.netloc.rpartition('@')[2]}{parts.path}"


def _git(checkout: str, *arguments: str) -> str:
    command = ["git", f"--git-dir={checkout}/.git", *arguments]  # An enclosing repository is another project.
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=_GIT_S).stdout.strip()
