"""Words the findings of `check.py` as one message, whose options make the next launch complete."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable

from anabranch._util.values import list_some
from anabranch.hook.file_layout import is_within
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.inputs.check import Findings
from anabranch.launch.ssh.packaging.named_paths import is_crowded, topmost
from anabranch.launch.ssh.phrases import option
from anabranch.launch.ssh.remote.folder import ancestry

MAX_SINGLE_PATHS = 2  # Beyond so many in one folder, the remedy names that folder.


def describe(launch: LaunchContext, worker: str, findings: Findings) -> str:
    """Say what a worker's script has lacked, and how to send it or to do without it."""
    root = launch.folder.root
    project = launch.project
    if findings.overwritten:
        again = " with --again" if launch.record.url else ""
        names = list_some([project.as_typed(name) for name in findings.overwritten], 3)
        return (
            f"on {worker}, a shell or compiled code has written to {names}, which several workers share, so the "
            f"script does not have the same inputs as here. Launch again{again}: "
            "each worker there now gets its own copy"
        )
    if findings.leftovers:
        accepted = _typed(launch, _widened(launch, findings.leftovers))
        return (
            f"on {worker}, the script has read {list_some(findings.leftovers, 3)}, which an earlier launch with "
            "other files or options has left there, and which this machine lacks. Delete "
            f"{list_some(accepted, 3)} there, so that the script makes it anew. `{option('--ignore', accepted)}` "
            "uses it as it is"
        )
    unread = [str(root / name) for name in findings.placeholders]
    kinds = {
        "has not found {}": _typed(launch, findings.lacking),
        "has found another version of {}": _typed(launch, findings.differing),
        "has read the earlier output {}, of which it has only the name": _typed(launch, unread),
        "has asked for the variable {}": findings.variables,
    }
    problems = [words.format(list_some(names, 3)) for words, names in kinds.items() if names]
    sentences = [f"on {worker}, the script {', and '.join(problems)}, so it does not have the same inputs as here"]
    paths = [*findings.lacking, *findings.differing]
    sent = {*project.files, *project.folders} - {name.rstrip("/") for name in project.ignored}
    unplaced = [path for path in paths if path.removeprefix(f"{root}/") in sent]
    unsent = [*(set(paths) - set(unplaced)), *unread]
    values = [os.environ.get(name, "") for name in findings.variables]
    unsent += [value for value in values if os.path.isabs(value) and os.path.exists(value)]
    wanted = _typed(launch, _widened(launch, [path for path in unsent if not is_crowded(path, root)]))
    remedy = f"{option('--send', wanted)} {option('--env', findings.variables)}".strip()
    if remedy:
        sentences.append(f"Add `{remedy}{' --again' if launch.record.url else ''}`")
    if remedy and project.inputs.pending:
        sentences.append("--trust approves all paths that were proposed above")
    if unplaced:
        sentences.append(
            f"{list_some(_typed(launch, unplaced), 2)} was sent, but the machine cannot show it where the script "
            "looks. Name it by its full path in the command or in a settings file"
        )
    accepted = [*_typed(launch, _widened(launch, [*paths, *unread])), *findings.variables]
    sentences.append(f"`{option('--ignore', accepted)}` accepts the difference instead")
    return ". ".join(sentences)


def _widened(launch: LaunchContext, paths: list[str]) -> list[str]:
    """A script that has missed one file of a dataset needs the others too."""
    root = launch.folder.root
    project = launch.project
    wholes = {str(root / name) for name in (*project.ignored, *project.links)}
    wholes |= {named.path for named in project.inputs.pending}
    keys = {str(root / name) for name in project.keys}  # Only its own name sends such a file.
    widened = {next(filter(wholes.__contains__, ancestry(path)), path) for path in paths} - keys
    while True:
        counts = Counter(map(os.path.dirname, widened))
        folders = [path for path, count in counts.items() if count > MAX_SINGLE_PATHS and not is_crowded(path, root)]
        if not folders:
            return [*topmost(list(widened)), *sorted(keys.intersection(paths))]
        widened = set(topmost([*widened, *folders]))


def _typed(launch: LaunchContext, paths: Iterable[str]) -> list[str]:
    root = launch.folder.root
    start = root / launch.record.subfolder
    return [os.path.relpath(path, start) if is_within(path, [str(root)]) else path for path in paths]
