"""Makes the launching machine's absolute paths lead into a worker's tree, without changing a file of the machine.

The first choice is the view of `view.py`, which serves every path and every reader. Without it, both of these apply:

- A link is made at each path that is free and writable, as all are for root in a rented container.
- The paths are replaced in the command, in the variables, and in the worker's copies of the settings files. An
  input with a link of its own keeps its path, since the script may store that in its results.

`inputs/link_check.py` refuses a worker if it can tell that neither serves a path. Any other such path shows in the
script's notes, and stops the launch (`inputs/check.py`).
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch._util.text import unicode_encoding
from anabranch.hook.file_layout import FileLayout, is_within
from anabranch.launch.ssh.remote import links, view

MAX_REWRITTEN_BYTES = 1 << 28


def arrange(place: str, layout: FileLayout, project: dict[str, Any]) -> dict[str, Any]:
    """Complete the layout. Return the states of the user's `links`, and the texts that must be `replaced`."""
    layout.shown = {path: path for path in layout.outside} | _in_this_home(layout, project)
    users_paths = dict(layout.shown)
    for tree in set(project["former_trees"]) - {layout.tree}:  # A checkpoint may name its folder on that machine.
        layout.shown |= {_add_alias(layout, tree + path, path): path for path in (layout.root, *layout.outside)}
    is_project_wanted = bool(layout.shown) or project["names_its_root"]
    if is_project_wanted and not has_own(layout.root):  # A clone here may hold an environment or data.
        layout.shown[layout.root] = layout.root
        users_paths[layout.root] = layout.root
    layout.has_view = bool(layout.shown) and view.works(place, layout)
    states = {}
    if not layout.has_view:
        states = {path: links.make(place, path, there) for path, there in layout.shown.items()}
        layout.shown = {path: layout.shown[path] for path in states if states[path] in ("own", "borrowed")}
    unlinked = {there for path, there in users_paths.items() if states.get(path) != "own"}
    return {
        "links": {path: [there, states[path]] for path, there in users_paths.items() if path in states},
        "replaced": _replacements(layout, project, set(project["may_stay_links"]) - unlinked),
    }


def _replacements(layout: FileLayout, project: dict[str, Any], linked: set[str]) -> dict[str, str]:
    """Map each spelling of a path that does not work on this machine to its place in the worker's tree."""
    unseen = [path for path in (layout.root, *layout.outside) if not (layout.has_view and path in layout.shown)]
    replacements = {f"{path}/": f"{layout.tree}{path}/" for path in unseen if path not in (layout.root, *linked)}
    for text, path in project["spellings"].items():
        is_base = path in project["bases"] and any(is_within(other, [path]) for other in unseen)
        is_other_name = is_within(path, [layout.root]) and not text.startswith(layout.root)  # as by `~` or a link
        if is_other_name or is_within(path, set(unseen) - linked) or (is_base and not layout.has_view):
            replacements[text] = layout.tree + (
                text if text.startswith("/") and "\\" in text else path
            )  # with escapes
    return replacements


def has_own(path: str) -> bool:
    """Whether the machine has files of its own at this path."""
    if links.owner_of(path):
        return False
    with suppress(OSError):
        return os.path.isfile(path) or any(has_own(f"{path}/{name}") for name in os.listdir(path))
    return False


def _in_this_home(layout: FileLayout, project: dict[str, Any]) -> dict[str, str]:
    """A script expands `~` to this machine's home. Add links for that to the tree, and return their paths."""
    home = os.path.expanduser("~")
    with suppress(OSError):  # Once the home is covered, a new cache would belong to this launch alone.
        if layout.outside:
            os.makedirs(f"{home}/.cache", exist_ok=True)
    aliases = {}
    has_wrapper = any(name.endswith("sh") for name in project["settings"])
    for path in layout.outside:
        alias = home + path.removeprefix(layout.home)
        if path not in project["by_home"] or alias == path:
            continue
        if has_wrapper and not os.path.lexists(layout.tree + path) and not os.path.splitext(path)[1][1:].isalpha():
            os.mkdir(layout.tree + path)  # Unlike the script's Python, a shell cannot make a folder through a link.
        aliases[_add_alias(layout, alias, path)] = path
    return aliases


def _add_alias(layout: FileLayout, alias: str, path: str) -> str:
    if not os.path.lexists(layout.tree + alias):
        os.makedirs(os.path.dirname(layout.tree + alias), exist_ok=True)
        os.symlink(layout.tree + path, layout.tree + alias)
    return alias


def remove_links(place: str) -> None:
    """Delete the links that lead into this worker's tree. Nobody should put files there by mistake."""
    links.withdraw(place, list(FileLayout.read(place).shown))


def replaced(text: str, replacements: Mapping[str, str]) -> str:
    """Replace whole paths. One that ends with a slash is also replaced where it begins a longer path."""
    if not replacements:
        return text
    choices = []
    for old in sorted(replacements, key=len, reverse=True):
        choices.append(re.escape(old) + ("" if old.endswith("/") else r"(?=/?($|[\s,;:\]})\"'*{]))"))
    return re.sub(rf"(?<![\w./~}}-])(?:{'|'.join(choices)})", lambda found: replacements[found[0]], text)


def rewrite(path: str, replacements: Mapping[str, str]) -> bool:
    """Replace the paths in a worker's copy of a settings file, and return whether that has changed it."""
    file = Path(path)
    if not replacements or file.is_symlink() or not file.is_file() or file.stat().st_size > MAX_REWRITTEN_BYTES:
        return False
    data = file.read_bytes()
    encoding = unicode_encoding(data)
    try:
        text = data.decode(encoding, "surrogateescape")
    except UnicodeError:
        return False
    new_text = replaced(text, replacements)
    if new_text == text:
        return False
    partial = file.with_name(".anabranch-part")  # The file itself may be a link to the store's.
    partial.write_bytes(new_text.encode(encoding, "surrogateescape"))
    with suppress(OSError):  # Some network volumes have no modes.
        shutil.copymode(file, partial)
    partial.replace(file)
    return True
