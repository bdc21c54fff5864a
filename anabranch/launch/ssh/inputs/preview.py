"""Tells the user what would travel, before an approval and for `launch --on … --dry-run`."""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path

from anabranch._util.values import count_text, list_some, size_text
from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import files_in
from anabranch.launch.ssh.launch_folder import LaunchRecord
from anabranch.launch.ssh.packaging.named_paths import NamedPath, topmost
from anabranch.launch.ssh.packaging.project import Project
from anabranch.launch.ssh.phrases import printable
from anabranch.launch.ssh.remote.folder import ancestry

MAX_LISTED = 20  # ignored paths below one entry of the project's top


def proposal_lines(
    root: Path, machines: Collection[str], paths: Collection[NamedPath], variables: Collection[str]
) -> list[str]:
    """Return the lines that show the user the proposed inputs, variables and outputs, before the approval."""
    sections = {
        f"the script seems to need these too. They would go to {', '.join(machines)}, and what it adds to them would "
        "come back:": [
            *(_describe(root, named) for named in paths if not named.is_output),
            *(f"the variable {name}={os.environ[name]}" for name in variables),
        ],
        "the script's results would come back to these. Their small text files would travel, and any other that the "
        "script reads:": [_describe(root, named) for named in paths if named.is_output],
    }
    return _report({f"anabranch: {heading}": entries for heading, entries in sections.items()})


def _describe(root: Path, named: NamedPath) -> str:
    targets: set[str] = set()
    sizes = list(_sizes_below(os.path.realpath(named.path), targets))
    shown = os.path.relpath(named.path) if Path(named.path).is_relative_to(root) else named.path
    if os.path.realpath(named.path) != named.path:
        shown += f", which is {os.path.realpath(named.path)}"
    amount = f"{count_text(len(sizes), 'file')}, {size_text(sum(sizes))}" if sizes else "no files yet"
    beyond = [path for path in topmost(list(targets)) if not is_within(path, [os.path.realpath(named.path)])]
    if beyond:
        amount += f", with links to {list_some(beyond, 3)}"
    return f"{shown} ({amount}), from {named.origin}"


def _sizes_below(path: str, targets: set[str]) -> Iterator[int]:
    """Yield the size of each file that may travel, and add the targets of all links on the way to `targets`."""
    if os.path.isfile(path):
        yield os.path.getsize(path)
    for name, status in files_in(path):
        if not stat.S_ISLNK(status.st_mode):
            yield status.st_size
        elif (target := os.path.realpath(f"{path}/{name}")) not in targets and not Path(path).is_relative_to(target):
            targets.add(target)
            yield from _sizes_below(target, targets)


def _report(sections: dict[str, list[str]]) -> list[str]:
    report = []
    for heading, entries in sections.items():
        if entries:
            report += [heading, *(f"  {printable(entry)}" for entry in entries)]
    return report


def lines(record: LaunchRecord, project: Project) -> list[str]:
    """Return the report, with one line for each entry of the project's top and each path outside it."""
    placeholders = set(project.placeholders)
    sections = {
        "These files would travel:": _by_top(project, project.files.keys() - placeholders),
        "These earlier outputs would travel only if the script reads them:": _by_top(project, placeholders),
        "What the script writes here would come back:": [".", *project.outside],
        "These variables would travel:": sorted({*record.variables, *record.settings}),
        "These would stay here:": [
            *_ignored(project),
            *(f"{project.as_typed(name)} (a key, or a file with a secret)" for name in project.keys),
            *(f"{project.as_typed(name)} (an environment)" for name in project.environments),
            *(f"{path} (expected on the machines)" for path in (*project.required, *project.linked)),
            *(f"${name} (a login)" for name in record.withheld_logins),
        ],
    }
    return [*_report(sections), "No machine was contacted."]


def _ignored(project: Project) -> Iterator[str]:
    groups = defaultdict(list)
    for name in project.ignored:
        top, _, rest = name.partition("/")
        groups[top if rest else ""].append(name)
    for top, names in groups.items():
        if len(names) > MAX_LISTED:
            examples = list_some([project.as_typed(name) for name in names], 3)
            yield f"{len(names):,} paths in {project.as_typed(top or '.')}: {examples} (ignored or untracked)"
        else:
            yield from (f"{project.as_typed(name)} (ignored or untracked)" for name in names)


def _by_top(project: Project, names: set[str]) -> list[str]:
    outside = set(project.outside)
    groups = defaultdict(list)
    for name in names:
        paths = ancestry(name)
        groups[next(filter(outside.__contains__, paths), paths[0])].append(name)
    return [
        f"{project.as_typed(top)} ({count_text(len(group), 'file')}, {size_text(project.size(group))})"
        for top, group in sorted(groups.items())
    ]
