"""Formats expected errors as one line with a remedy. Any other error is a bug and keeps its traceback."""

from __future__ import annotations

import errno
import sys
from importlib.util import find_spec
from pathlib import Path

from anabranch.errors import AnabranchError, UsageError

#: Optional dependencies, and the extra that installs each.
_EXTRAS = {"torch": "worker", "accelerate": "hf", "peft": "hf", "transformers": "hf", "datasets": "datasets"}
#: A plain `pip install` would not reach the environments in which these tools leave their file.
_TOOL_INSTALLERS = {"uv-receipt.toml": "uv tool install --force", "pipx_metadata.json": "pipx install --force"}

_ELSEWHERE = "choose a writable folder"
_REMEDIES = {
    errno.EACCES: f"{_ELSEWHERE}, or change its permissions",
    errno.EPERM: f"{_ELSEWHERE}, or change its owner",
    errno.EROFS: f"{_ELSEWHERE} (for a systemd service, check ReadWritePaths=)",
    errno.ENOSPC: "free some space, or choose another disk",
    errno.EDQUOT: "free some space, or choose another disk",
    errno.EMFILE: "raise the open file limit (ulimit -n)",
    errno.ENAMETOOLONG: "choose a shorter name",
} | dict.fromkeys(
    (errno.ENOSYS, errno.ENOTSUP, errno.ENOLCK, errno.EINVAL),
    "not supported by this file system: choose a folder on a local disk",
)


def one_line(error: BaseException) -> str | None:
    """Return the message for an expected error, or None to show the traceback."""
    from redis.exceptions import RedisError

    if isinstance(error, AnabranchError | RedisError):
        return str(error)
    if isinstance(error, ModuleNotFoundError):
        return _missing((error.name or "").partition(".")[0])
    if isinstance(error, OSError):
        where = ", ".join(str(path) for path in (error.filename, error.filename2) if path is not None)
        if where and error.strerror:
            what = f"{where}: {error.strerror}"
        else:
            what = str(error) or type(error).__name__
        return f"{what}; {_REMEDIES.get(error.errno or 0, '`anabranch --debug …` shows the traceback')}"
    if isinstance(error, RuntimeError) and "no kernel image is available" in str(error):
        return "this build of torch does not support this GPU: install another from pytorch.org, or use --device cpu"
    if sys.modules.get("torch"):
        return _out_of_memory(error)
    if isinstance(error, MemoryError):
        return "there is not enough memory. `anabranch doctor` says how much a host needs for a model"
    return None


def _out_of_memory(error: BaseException) -> str | None:
    from anabranch.workers.model.devices import is_out_of_memory

    if not is_out_of_memory(error):
        return None
    detail = str(error).partition("\n")[0] or type(error).__name__
    return (
        f"there is not enough memory ({detail:.200}); free some or choose another device. "
        "A worker needs less with a smaller --batch, --batch auto or --offload-base, and in the hf task with --4bit "
        "or a smaller --micro-batch-tokens"
    )


def require(package: str) -> None:
    """Raise `UsageError` early if a package that the command needs later is missing."""
    if find_spec(package) is None:
        raise UsageError(_missing(package) or f"the package {package} is not installed")


def _missing(package: str) -> str | None:
    if package not in _EXTRAS:
        return None
    problem = f"{package} is not installed"
    if _tool_installer():
        problem = f"this command needs {package} in Anabranch's own environment, which is apart from your script's"
    return f"{problem}; {installation_advice(package)}"


def installation_advice(package: str) -> str:
    """Say how to add an optional dependency to the environment of this process."""
    extra = _EXTRAS[package]
    installer = _tool_installer()
    if not installer:
        return f"in the Anabranch checkout, run: pip install '.[{extra}]'"
    extras = ",".join(dict.fromkeys(["worker", extra]))
    return f"in the Anabranch checkout, run: {installer} '.[{extras}]'"


def _tool_installer() -> str:
    return next((installer for mark, installer in _TOOL_INSTALLERS.items() if Path(sys.prefix, mark).exists()), "")
