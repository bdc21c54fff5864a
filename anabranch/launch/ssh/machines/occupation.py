"""Asks a machine whether anything but this launch needs it. It uses the shell, since installing may fail."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from shlex import quote

from anabranch.launch.local import gpus
from anabranch.launch.ssh.machines import login, probe
from anabranch.launch.ssh.machines.machine import Machine

# A container sees the processes of no other, but a host sees those of its containers, which have other host names.
_OTHER_LAUNCHES = r"""
for process in /proc/[0-9]*; do
    [ -O "$process" ] || continue
    tr '\0' ' ' <"$process/cmdline" 2>/dev/null | grep -Eq '(-m |/)anabranch (launch|up|worker) ' || continue
    [ "$(readlink "$process/ns/uts")" = "$(readlink /proc/self/ns/uts)" ] || continue
    case $(readlink "$process/cwd")/ in "$own"*) ;; *) echo "@launch ${process##*/}" ;; esac
done 2>/dev/null
"""


@dataclass(frozen=True)
class Occupation:
    """The signs that something besides this launch uses a machine: files, other launches and busy GPUs."""

    existing_paths: list[str]  # of those that were asked about
    has_other_launch: bool  # A worker or a host of this user runs there.
    busy_gpus: list[str]  # whose memory anybody's program holds


async def read(machine: Machine, paths: Sequence[str]) -> Occupation:
    """Ask a connected machine. Only Linux shows its other launches."""
    lines = ["echo", f"own={quote(machine.worker_path(''))}"]
    for number, path in enumerate(paths):
        lines.append(f"[ -e {login.expanded(path)} ] && echo '@path {number}'")
    output = await machine.shell.run("\n".join([*lines, _OTHER_LAUNCHES, probe.LIST_GPUS]))
    answers = re.findall(r"^@(\w+) (.*)$", output, re.MULTILINE)
    rows = [gpus.Gpu.parse(value) for key, value in answers if key == "gpu"]
    return Occupation(
        existing_paths=[paths[int(value)] for key, value in answers if key == "path"],
        has_other_launch=any(key == "launch" for key, _ in answers),
        # The utilization is a recent mean, and so may still be that of this launch.
        busy_gpus=[gpu.index for gpu in rows if gpu is not None and gpu.is_filled],
    )
