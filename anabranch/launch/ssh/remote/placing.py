"""Makes the launching machine's absolute paths lead into a worker's tree, without changing a file of the machine.

The first choice is the view of `view.py`, which serves every path and every reader. Without it, both of these apply:

- A link is made at each path that is free and writable, as all are for root in a rented container.
- The paths are replaced in the command, in the variables, and in the worker's copies of the settings files.

A path that the script reaches in neither way shows in its notes, and stops the launch (`inputs/check.py`).
"""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.launch.hook.file_layout import TREE, FileLayout, is_within
from anabranch.launch.ssh.remote import view

MAX_REWRITTEN_BYTES = 1 << 28
_OUR_LINK = re.compile(rf"/projects/[^/]+/\d+/[^/]+/{TREE}/")


def arrange(place: str, layout: FileLayout, project: dict[str, Any]) -> dict[str, str]:
    """Complete the layout, and return the texts that must still be replaced, each with its replacement."""
    layout.shown = {path: path for path in layout.outside} | _in_this_home(layout, project)
    for tree in set(project["former_trees"]) - {layout.tree}:  # A checkpoint may name its folder on that machine.
        layout.shown |= {_add_alias(layout, tree + path, path): path for path in (layout.root, *layout.outside)}
    is_project_wanted = bool(layout.shown) or project["names_its_root"]
    if is_project_wanted and not has_own(layout.root):  # A clone here may hold an environment or data.
        layout.shown[layout.root] = layout.root
    layout.has_view = bool(layout.shown) and view.works(place, layout)
    if not layout.has_view:
        layout.shown = {
            path: there for path, there in layout.shown.items() if _link(place, path, layout.tree + there)
        }
    unseen = [path for path in (layout.root, *layout.outside) if not (layout.has_view and path in layout.shown)]
    replacements = {f"{path}/": f"{layout.tree}{path}/" for path in unseen if path != layout.root}
    for text, path in project["spellings"].items():
        is_base = path in project["bases"] and any(is_within(other, [path]) for other in unseen)
        is_other_name = is_within(path, [layout.root]) and not text.startswith(layout.root)  # as by `~` or a link
        if is_other_name or is_within(path, unseen) or (is_base and not layout.has_view):
            replacements[text] = layout.tree + (
                text if text.startswith("/") and "\\" in text else path
            )  # with escapes
    return replacements


def leads_into_a_tree(path: str | Path) -> bool:
    """Whether a path is, or lies behind, a link to a worker's files."""
    return _OUR_LINK.search(os.path.realpath(path)) is not None


def has_own(path: str) -> bool:
    """Whether the machine has files of its own at this path."""
    if leads_into_a_tree(path):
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


def _link(place: str, path: str, target: str) -> bool:
    """Return whether the path now leads to this launch's copy. A machine's workers share the first one's link."""
    with suppress(OSError):
        if os.path.islink(path) and _OUR_LINK.search(os.readlink(path)):
            if is_within(os.readlink(path), [os.path.dirname(place)]):
                return True
            os.unlink(path)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        os.symlink(target, path)
        return True
    return False


def remove_links(place: str) -> None:
    """Delete the links that lead into this worker's tree. Nobody should put files there by mistake."""
    layout = FileLayout.read(place)
    for path in layout.shown:
        with suppress(OSError):
            if is_within(os.readlink(path), [layout.tree]):
                os.unlink(path)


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
    encoding = json.detect_encoding(data)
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
