"""Compares the data that a machine has of its own with the user's at the same path.

Only names, sizes and digests cross the link, and only towards the user. Files of the same size and modification time
count as equal. Reading all others takes long, so the user's state folder remembers each set that has proved equal.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from anabranch._util.loops import in_daemon_thread
from anabranch._util.values import count_text, list_some
from anabranch.errors import MachineFailed, UsageError
from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import stamp
from anabranch.launch.ssh import user_state
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.phrases import option
from anabranch.launch.ssh.remote import sought
from anabranch.launch.ssh.remote.store import digest_of

MIN_REMEMBERED_BYTES = 1 << 20


class Counterpart(NamedTuple):
    """A remote machine's own copy of one of the user's data files."""

    path: str
    size: int
    mtime_ns: int


@dataclass
class OwnCopies:
    """The input paths that a remote machine reads from its own disk, so that they need not be sent."""

    paths: list[str] = field(default_factory=list)  # on the launching machine
    paths_there: list[str] = field(default_factory=list)


async def differing(machine: Machine, pairs: Mapping[str, Counterpart]) -> list[str]:
    """Return files of this machine whose counterparts have another content. It stops at a difference in size."""
    stamps = {}
    for path in pairs:
        with suppress(OSError):
            stamps[path] = stamp(os.stat(path))
    resized = [path for path in stamps if stamps[path][0] != pairs[path].size]
    doubtful = sorted(path for path in stamps if stamps[path][1] != pairs[path].mtime_ns)
    if resized or not doubtful:
        return resized
    sizes = {pairs[path].path: pairs[path].size for path in doubtful}
    compared = ascii([machine.address, [(path, stamps[path], pairs[path]) for path in doubtful]])
    record = hashlib.sha256(compared.encode()).hexdigest()[:32]
    with suppress(UsageError):
        if (user_state.folder("equal-copies") / record).exists():
            return []
    with machine.activity.doing("checking", f"its own copy of {count_text(len(sizes), 'file')}"):
        ours, theirs = await asyncio.gather(
            in_daemon_thread(lambda: {path: digest_of(path, stamps[path][0]) for path in doubtful}),
            machine.call_remote("digests", sought.__name__, sizes=sizes),
        )
    by_path = dict(zip(sizes, theirs, strict=True))
    different = [path for path in doubtful if ours[path] != by_path[pairs[path].path]]
    if not different and sum(sizes.values()) >= MIN_REMEMBERED_BYTES:
        with suppress(UsageError, OSError):
            (user_state.folder("equal-copies") / record).touch()
    return different


def surplus(theirs: Collection[str], ours: Collection[str]) -> list[str]:
    """Return the machine's further examples. A file of another kind is probably a cache that a script has added."""
    kinds = {os.path.splitext(name)[1] for name in ours}
    return [name for name in theirs if name not in ours and os.path.splitext(name)[1] in kinds]


async def find(launch: LaunchContext, machine: Machine) -> OwnCopies:
    """Return the inputs that the machine need not get. Raises `MachineFailed` for a copy that it must not use."""
    inputs = launch.project.inputs
    outputs = [named.path for named in inputs.paths if named.is_output]
    asked = {}
    for named in inputs.paths:
        is_apart = not is_within(named.path, [str(launch.folder.root), *outputs])
        is_apart = is_apart and not any(is_within(output, [named.path]) for output in outputs)
        is_compared = is_apart and (named.is_certain or named.is_approved) and named.spelling in ("absolute", "home")
        if is_compared or (named.is_output and named.path in launch.project.outside):
            by_home = "~" + named.path.removeprefix(str(Path.home()))
            asked[by_home if named.spelling == "home" else named.path] = named
    own = OwnCopies()
    found = await machine.call_remote("copies", sought.__name__, paths=list(asked)) if asked else {}
    problems = {}
    for text, copy in found.items():
        named = asked[text]
        if named.is_output:
            if any(named.path + name not in launch.project.files for name in copy["files"]):
                machine.notify(
                    f"it has earlier outputs of its own in {text}, which the script does not see. To resume from "
                    f"those, add `{option('--ignore', [named.path])}`"
                )
            continue
        difference = await _difference(machine, named.path, copy["actual"], copy["files"], inputs.accepted)
        if not difference:
            own.paths.append(named.path)
            own.paths_there.append(copy["actual"])
        elif named.is_approved:
            machine.notify(f"its own {text} {difference}, so yours is sent. That copy stays as it is")
        else:
            problems[named.path] = f"its own {text} {difference}"
    if problems:
        raise MachineFailed(
            f"{'; '.join(problems.values())}. `{option('--send', problems)}` gives the script yours, and "
            f"`{option('--ignore', problems)}` accepts the difference"
        )
    return own


async def difference_at(machine: Machine, path: str, actual: str, accepted: Collection[str]) -> str:
    """Say how the machine's files at the path `actual` differ from the user's, or return ""."""
    found = await machine.call_remote("copies", sought.__name__, paths=[actual])
    return await _difference(machine, path, actual, found[actual]["files"] if found else {}, accepted)


async def _difference(
    machine: Machine, top: str, actual: str, theirs: Mapping[str, list[int]], accepted: Collection[str]
) -> str:
    """Say how a machine's files at `actual` differ from the user's at `top`, or return "" if they are equal."""

    def counts(name: str) -> bool:
        return not name.endswith(".cache") and not is_within(top + name, accepted)

    ours = await in_daemon_thread(lambda: {name for name, _ in sought.files_below(top) if counts(name)})
    problem = "lacks"
    names = sorted(ours - theirs.keys())
    if not names:
        problem = "also has"
        names = sorted(filter(counts, surplus(theirs, ours)))
    if not names:
        problem = "differs in"
        pairs = {top + name: Counterpart(actual + name, *theirs[name]) for name in ours}
        names = sorted(path.removeprefix(top) for path in await differing(machine, pairs))
    if not names:
        return ""
    return f"{problem} {list_some([name[1:] or 'its content' for name in names], 2)}"
