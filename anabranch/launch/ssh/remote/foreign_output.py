"""Reads what other people's programs print: ssh, rsync, uv, tqdm and Python's tracebacks.

They offer nothing but text. This is the only module of the launcher that matches sentences, and it never matches one
of Anabranch's own. It needs only the standard library, because `install.py` uses it on the machines.
"""

from __future__ import annotations

import re
from enum import Enum

# --- ssh, rsync and the shell -----------------------------------------------------------------------------

_LOGIN_PROBLEMS = {
    "IDENTIFICATION HAS CHANGED": "its host key has changed. Find out why, as `{ssh}` advises",
    "Host key verification failed": "its host key is unknown. Run `{ssh}` once, and check the key that it shows",
    "Permission denied": "the login was refused. `{ssh}` must work without a prompt, so add your key to ssh-agent",
}
_SESSION_REFUSED = "Session open refused by peer"
_RSYNC_STREAM_ERRORS = (10, 12)  # exit statuses


def login_problem(errors: str, ssh_command: str) -> str:
    """Explain a failure of ssh that waiting cannot fix, or return ""."""
    if _SESSION_REFUSED in errors and "Permission denied" in errors:  # ssh has tried a further login in vain.
        return (
            "its SSH server allows no further command on your shared connection. End other commands there, or have "
            "MaxSessions of sshd raised. With AllowStreamLocalForwarding, the launcher needs only three"
        )
    for sign, problem in _LOGIN_PROBLEMS.items():
        if sign in errors:
            return problem.format(ssh=ssh_command)
    return ""


def ssh_reason(errors: str) -> str:
    """Return the first line in which ssh itself says why it has failed, or ""."""
    for line in errors.splitlines():
        if line.startswith(("ssh:", "channel")):
            return line.strip()
    return ""


def is_control_socket_gone(errors: str) -> bool:
    """Whether `ssh -O` has found no connection to control."""
    return "ontrol socket" in errors  # Its first letter may be a capital.


def is_disk_full(errors: str) -> bool:
    """Whether a command has failed because the disk or its quota is full."""
    return "No space left on device" in errors or "quota exceeded" in errors


def is_rsync_cut_off(status: int, errors: str) -> bool:
    """Whether rsync has lost its connection. A full disk on the other side closes it too."""
    return status in _RSYNC_STREAM_ERRORS and "No space" not in errors and "unexpectedly closed" in errors


def without_rsync_summary(errors: str) -> str:
    """The last line of rsync only repeats its exit status."""
    return errors.partition("rsync error:")[0] or errors


# --- uv ---------------------------------------------------------------------------------------------------


def is_uv_out_of_space(errors: str) -> bool:
    return "(os error 28)" in errors or "(os error 122)" in errors


def uv_changes(dry_run: str) -> tuple[list[str], list[str]]:
    """Return the packages that `uv pip install --dry-run` would remove, and those that it would add."""
    removed = re.findall(r"^ - (\S+)", dry_run, re.MULTILINE)
    added = re.findall(r"^ \+ (.+)", dry_run, re.MULTILINE)
    return removed, added


def last_uv_error(errors: str) -> str | None:
    """Return the last error as one line. uv prints one for each attempt, with its causes on the following lines."""
    *earlier, last = re.split(r"^\s*(?:error:|×)", errors, flags=re.MULTILINE)
    if not earlier:
        return None
    without_advice = re.split("hint:|warning:", last)[0]
    without_tree = re.sub("[├╰─▶│]", "", without_advice)
    return " ".join(without_tree.split())[:400]


# --- the user's script ------------------------------------------------------------------------------------

_TRACEBACK = "Traceback (most recent call last)"
_PROGRESS_BAR = re.compile(r"\d%\|.*?\|[^]]*\](.*)|\[.*(?:it/s|s/it)[^]]*\](.*)")


def after_progress_bar(line: str) -> str:
    """Return what follows a bar of tqdm, or the whole line if it has none."""
    found = _PROGRESS_BAR.search(line)
    if found is None:
        return line
    return found[1] or found[2] or ""


def running_bar(drawn: str, *, ends_line: bool) -> str:
    """Return the words and figures of an unfinished progress bar, or "" for any other text after a carriage return.

    Bars other than tqdm's are known by a count or a percentage in a line that stays open.
    """
    if _PROGRESS_BAR.search(drawn):
        drawn = drawn.removesuffix(after_progress_bar(drawn))
    elif ends_line or not re.search(r"\d/\d|\d%", drawn):
        return ""
    if "100%|" in drawn:
        return ""
    return " ".join(re.sub(r"(?<=%)\|.*?\|", "", drawn, count=1).split())


def traceback_starts(lines: list[str]) -> list[int]:
    """Return the indexes of the lines with which a traceback begins."""
    return [index for index, line in enumerate(lines) if _TRACEBACK in line]


def exception_line(lines: list[str]) -> str:
    """Return the first line after the last traceback's frames, or else the last line."""
    starts = traceback_starts(lines)
    if starts:
        for line in lines[starts[-1] + 1 :]:
            if not line.startswith(" "):
                return line
    return lines[-1] if lines else ""


class Cause(Enum):
    """The kinds of errors that a script may get on another machine. Each value matches their words."""

    MEMORY = r"out ?of ?memory|MemoryError|ALLOC_FAILED|can't allocate memory"
    TERMINAL = r"EOF when reading a line|BdbQuit|Inappropriate ioctl|not a (tty|terminal)"
    FILE = (
        r"no such file|not found|FileNotFound|not exist|OSError|UnpicklingError|SafetensorError"
        r"|(can't|cannot|could not|failed to|unable to) (open|read|find|load)|NoneType|\bempty\b|num_samples=0"
    )
    LOGIN = r"\b40[13]\b|gated|\btoken\b|log ?in\b|api.?key|authenticat|unauthorized"
    PACKAGE = (
        r"ImportError|ModuleNotFound|PackageNotFound|command not found|: not found|pip install|not installed"
        r"|module .* has no attribute|unexpected keyword|incompatib|undefined symbol"
    )


def likely_causes(lines: list[str]) -> set[Cause]:
    """Return the kinds that an error's messages suggest. The frames of its traceback do not count."""
    if traceback_starts(lines):
        lines = [line for line in lines if not line.startswith(" ")]
    text = "\n".join(lines)
    return {cause for cause in Cause if re.search(cause.value, text, re.IGNORECASE)}
