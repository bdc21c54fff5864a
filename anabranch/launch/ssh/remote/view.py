"""Runs a command that sees a worker's files at the paths which they have on the launching machine.

The command gets its own mount namespace, for which Linux needs no root. Compiled code sees the same as Python, and
nothing else on the machine sees any change.

To show `/home/me/pictures` on a machine without `/home/me`, the tree's `home` is mounted over `/home`. Each entry
that this would hide is then mounted into it. The script can therefore create, replace and delete `pictures` itself.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from anabranch.hook.file_layout import FileLayout

_NEW_MOUNTS = 0x20000
_NEW_USERS = 0x10000000
_BIND = 0x1000
_RECURSIVE = 0x4000
_RECEIVES_MOUNTS = 0x80000  # An automounter's later mounts still appear, but ours never leave.
_NEW_ROOT = "root"  # in the worker's own folder


def works(place: str, layout: FileLayout) -> bool:
    """Try it in another process. Containers, macOS and some distributions allow no such namespace."""
    if sys.platform != "linux":
        return False
    child = os.fork()
    if not child:
        status = 1
        try:
            enter(place, layout)
            status = 0
        finally:
            os._exit(status)
    return os.waitpid(child, 0)[1] == 0


def enter(place: str, layout: FileLayout) -> None:
    """Give this process and its children the view. Raises `OSError` where that is not possible."""
    needed = [place, os.path.expanduser("~"), sys.prefix, sys.base_prefix, *layout.needed]
    needed += [os.path.realpath(path) for path in needed]
    needed = [path for path in needed if os.path.exists(path)]  # This also makes an automounter mount them.
    _unshare()
    for path in sorted(layout.shown):
        folder = next(str(above) for above in Path(path).parents if os.path.isdir(above))
        if not os.path.samefile(folder, layout.tree + folder):
            _cover(place, folder, layout, needed)
        if not os.path.samefile(os.path.dirname(path), layout.tree + os.path.dirname(path)):
            raise OSError(f"{path} cannot be shown")
    for path in needed:
        os.stat(path)
    os.chdir(place)


def _unshare() -> None:
    """Root gets no namespace of users, in which it would lose its access to other users' files."""
    user = os.geteuid()
    group = os.getegid()
    _call("unshare", _NEW_MOUNTS | (_NEW_USERS if user else 0))
    if user:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    _mount("none", "/", _RECURSIVE | _RECEIVES_MOUNTS)


def _cover(place: str, folder: str, layout: FileLayout, needed: list[str]) -> None:
    """Mount the tree's folder over the machine's, and keep the machine's other entries visible."""
    prefix = os.path.join(folder, "")
    names = {path.removeprefix(prefix).partition("/")[0] for path in needed if path.startswith(prefix)}
    with suppress(PermissionError):
        names.update(os.listdir(folder))
    names = {name for name in names if name and prefix + name not in layout.shown}
    if names:
        os.chdir(folder)  # The entries stay reachable from here once they are covered.
    target = folder
    if folder == "/":
        target = f"{place}/{_NEW_ROOT}"
        os.makedirs(target, exist_ok=True)
    _mount(layout.tree + folder, target, _BIND)
    for name in sorted(names):
        with suppress(FileNotFoundError, PermissionError):  # It has just been deleted, or is not this user's.
            _keep_visible(name, f"{target}/{name}")
    if folder == "/":
        os.chroot(target)


def _keep_visible(entry: str, target: str) -> None:
    if os.path.islink(target):  # from an earlier start
        os.unlink(target)
    if os.path.islink(entry) and not os.path.exists(target):
        os.symlink(os.readlink(entry), target)
        return
    if os.path.isdir(entry):
        os.makedirs(target, exist_ok=True)
    elif not os.path.exists(target):
        Path(target).touch()
    _mount(entry, target, _BIND | _RECURSIVE)


def _mount(source: str, target: str, flags: int) -> None:
    _call("mount", os.fsencode(source), os.fsencode(target), None, ctypes.c_ulong(flags), None)


def _call(name: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


def main() -> None:
    """The arguments are the worker's own folder and a shell script."""
    place, script = sys.argv[1:]
    enter(place, FileLayout.read(place))
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, which the script would inherit.
        signal.signal(number, signal.SIG_DFL)
    os.execvp("sh", ["sh", "-c", script])


if __name__ == "__main__":
    main()
