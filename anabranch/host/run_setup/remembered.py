"""The record of a run directory's options, which every command reads through `Remembered`.

Each option is a text file that is named after its flag. The names are stored, so they must not change.
"""

from __future__ import annotations

import json
import logging
import math
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch._util.values import folder
from anabranch.checkpoints import lookup
from anabranch.checkpoints.location import below, open_place
from anabranch.errors import ServerError, UsageError
from anabranch.host.run_setup.run_directory import LOOPBACK, RunDirectory, has_begun
from anabranch.orchestrator.options import WRITE_BUDGET_GB, LeadOptions
from anabranch.queue.server.embedded import free_port

log = logging.getLogger("anabranch.run")


_JOB = "job.json"  # the `JOB` settings that `up` was last given
_AT_THE_TOP = frozenset({"host", "tls", "write-budget-gb", "pinned", _JOB})
_FOLDER = "options"  # for all others: `checkpoints` and `payloads` are taken in the run directory itself
# These two are not options, but records for commands that run without the server.
_TRAINS = "trains"
_RESULT = "result"
_NONE = "none"  # resets an option


class Remembered:
    """Reads and stores the options of one run directory. Reading creates nothing.

    Most readers take the value of the command line as `explicit`, which wins unless it is None.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def text(self, flag: str, explicit: str | None = None, default: str = "") -> str:
        """Return an option's text, or the default if it was never stored."""
        if explicit is not None:
            return explicit
        try:
            text = self._file(flag).read_text("utf-8-sig", "replace").strip()
        except FileNotFoundError, NotADirectoryError:
            return self._migrate(flag, default)
        if "\0" in text:
            raise UsageError(f"{self._file(flag)} is not UTF-8 text: correct or delete it")
        return text

    def _migrate(self, flag: str, default: str) -> str:
        """Return the text of an option that has no file. A run that is older than the option keeps its behavior."""
        if flag == "write-budget-gb" and has_begun(self._directory):
            return "0"
        return default

    def several(self, flag: str, explicit: list[str] | None) -> list[str]:
        """Return the values of a repeatable option. Given values replace all remembered ones."""
        if explicit is None:
            values = self.text(flag).splitlines()
        else:
            values = explicit
        return [value.strip() for value in values if value.strip() not in ("", _NONE)]

    def number[N: (int, float)](self, flag: str, explicit: N | None, default: N) -> N:
        """Return a numeric option. Raises `UsageError` unless it is finite and at least 0."""
        value = self.text(flag, None if explicit is None else str(explicit), str(default))
        with suppress(ValueError):
            number = type(default)(value)
            if 0 <= number < math.inf:
                return number
        source = self._file(flag) if explicit is None else f"--{flag}"
        raise UsageError(f"{source}: {value!r:.40} is invalid; pass --{flag} with a number of at least 0")

    def address(self, flag: str, explicit: str | None, otherwise: str) -> str:
        """Return a listening address, or loopback with the warning `otherwise` if this machine has lost it."""
        if explicit:
            return explicit
        host = self.text(flag, explicit) or LOOPBACK
        try:
            free_port(host)
        except ServerError as error:
            log.warning("%s: %s until `up` is given the current address (--%s)", error, otherwise, flag)
            return LOOPBACK
        return host

    def write_budget_gb(self, explicit: float | None = None) -> float:
        """Return the budget for disk writes, which is 0 if they are not limited."""
        return self.number("write-budget-gb", explicit, WRITE_BUDGET_GB)

    def size_limits(self) -> LeadOptions:
        """Return the size limits of the logs, among default options."""
        return LeadOptions(
            journal_mb=self.number("journal-mb", None, LeadOptions.journal_mb),
            event_log_mb=self.number("tape-mb", None, LeadOptions.event_log_mb),
            archive_mb=self.number("archive-mb", None, LeadOptions.archive_mb),
        )

    def pinned(self) -> frozenset[str]:
        """Return `RunSpec.pinned` of the definition that an earlier start was given."""
        return frozenset(self.text("pinned").split())

    def job(self) -> dict[str, Any] | None:
        """Return the job settings that earlier starts were given, or None if the directory has no record."""
        try:
            return dict(json.loads(self._file(_JOB).read_bytes()))
        except FileNotFoundError, NotADirectoryError:
            return None
        except (OSError, ValueError, TypeError) as error:
            raise UsageError(f"{self._file(_JOB)} cannot be read ({error}); delete it to continue") from None

    def awaits_script(self) -> bool | None:
        """Whether the run has no task, so that scripts join it. None until a start has recorded that."""
        return {"script": True, "task": False}.get(self.text(_TRAINS))

    def store_awaits_script(self, script: bool) -> None:
        self.store(_TRAINS, "script" if script else "task")

    def result(self) -> list[str]:
        """Return the closing lines of the run's finished job, if it has one."""
        return [" ".join(line.split(maxsplit=2)) for line in self.several(_RESULT, None)]

    def store_result(self, lines: list[str]) -> None:
        """Store the closing lines of a finished job, or with none forget the earlier ones."""
        if lines:
            with suppress(UsageError, OSError):  # A full disk must not turn a finished job into a failure.
                self.store(_RESULT, "\n".join(lines))
        else:
            self._file(_RESULT).unlink(missing_ok=True)

    def encrypts(self, host: str, wanted: bool | None) -> bool:
        """Decide and store whether to use TLS. A used directory keeps its choice, because its workers already have
        a URL. Call this before creating anything else there."""
        outside = not (host in ("localhost", "::1") or host.startswith("127."))
        # The choice of a first start that has failed does not count.
        if wanted is None and outside and not has_begun(self._directory):
            wanted = True
        encrypted = wanted
        if encrypted is None:
            encrypted = self.text("tls") == "yes"
        self.store("tls", "yes" if encrypted else "no")
        if outside and not encrypted:
            log.warning("connections are not encrypted: --tls enables encryption and prints a new join command")
        return encrypted

    def store(self, flag: str, value: object) -> None:
        """Store an option. Raises `UsageError` on a full disk."""
        RunDirectory(self._file(flag).parent).write(flag, str(value))

    def store_job(self, values: dict[str, Any]) -> None:
        """Add to the job settings that `job` returns."""
        self.store(_JOB, json.dumps({**(self.job() or {}), **values}))

    def store_flags(self, options: LeadOptions) -> None:
        """Store the flags of a start that has succeeded."""
        page = options.page
        assert page is not None
        self.store_checkpoints(options.checkpoints or "")
        values = {
            "payloads": options.payloads,
            "page-host": page.host,
            "page-name": "\n".join(page.names),
            "price-per-hour": page.price_per_hour or 0.0,
            "public-url": page.public_url,
            "drain-s": options.drain_s,
            "journal-mb": options.journal_mb,
            "tape-mb": options.event_log_mb,
            "archive-mb": options.archive_mb,
            "alert-url": options.alert_url or "",
            "sink": "\n".join(map(_absolute_sink, options.sinks)),
        }
        for flag, value in values.items():
            self.store(flag, value)

    def store_checkpoints(self, location: str) -> None:
        """Store the checkpoint location ("": the default), and the checkpoints that stay in the previous one. This
        works on a full disk, which is the usual reason for a new location."""
        location = absolute(location)
        before = self.text("checkpoints")
        earlier = self.several(Path(lookup.EARLIER).name, None)
        if before and before != location:
            try:
                earlier += [str(below(before, name)) for name in open_place(before).names()]
            except (OSError, UsageError) as error:
                log.warning("checkpoints in the former location are no longer used: %s", error)
        RunDirectory(self._directory / _FOLDER)
        directory = RunDirectory(self._directory)
        directory.overwrite(lookup.LOCATION, location)
        directory.overwrite(lookup.EARLIER, "\n".join(dict.fromkeys(earlier)))

    def _file(self, flag: str) -> Path:
        if flag in _AT_THE_TOP:
            return self._directory / flag
        return self._directory / _FOLDER / flag


def absolute(location: str) -> str:
    """Make a folder absolute, because the next command may run in another one. URLs and "" are kept."""
    if location and "://" not in location:
        return str(folder(location).absolute())
    return location


def _absolute_sink(sink: str) -> str:
    kind, _, where = sink.partition(":")
    if kind == "tensorboard":
        return f"{kind}:{absolute(where)}"
    return sink
