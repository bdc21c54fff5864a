"""Adds a remedy to the error that ends a script, if the job may have caused it.

An error in the body of a plain loop passes through none of Anabranch's frames, so this uses `sys.excepthook`.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import cache
from types import TracebackType

from anabranch.errors import AnabranchError
from anabranch.workers.model.devices import is_out_of_memory


def how_to_set(key: str, value: str) -> str:
    """Return the advice for changing a setting of the host, which a user of `launch --on` does not start."""
    variable = "ANABRANCH_" + key.upper().replace(".", "__")
    return f"put {variable}={value} before `anabranch launch`, or give a host of your own --set {key}={value}"


@dataclass
class Suspects:
    """The ways in which Anabranch has changed the current step, which may explain an error of the script."""

    new_batch_size: int = 0  # examples per rank, in the first step of a divided micro-batch of that size
    holds_memory: bool = False
    shares_folder: bool = False  # A plain loop may be saving at the same time as another worker.

    def remedy(self, error: BaseException) -> str:
        """Return advice for an error of the script that the launch may have caused, or ""."""
        if not isinstance(error, Exception) or isinstance(error, AnabranchError):
            return ""
        if is_out_of_memory(error):
            if not self.holds_memory:
                return ""
            return (
                "anabranch: this worker kept its base weights on the device, because earlier steps had left room "
                "for them. Launch it with --offload-base"
            )
        if self.shares_folder and isinstance(error, FileNotFoundError | FileExistsError):
            return (
                "anabranch: another worker may have written to the same folder at the same time. If the folder is "
                "shared, put the lines that save under `if job.is_writer:`"
            )
        if self.new_batch_size:
            return (
                f"anabranch: this was the script's first micro-batch of {self.new_batch_size} examples. If it needs "
                f"a fixed size, do not pass divisible=True, or {how_to_set('job.micro_batch', 'keep')}"
            )
        return ""


_latest = [Suspects()]


def watch() -> Suspects:
    """Return the record for a job that begins."""
    _install()
    suspects = Suspects()
    _latest[0] = suspects
    return suspects


@cache
def _install() -> None:
    usual = sys.excepthook

    def show(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        remedy = _latest[0].remedy(error)
        if remedy:
            error.add_note(remedy)
        usual(kind, error, trace)

    sys.excepthook = show
