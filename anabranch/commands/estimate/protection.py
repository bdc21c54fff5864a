"""Decides what the script of a brief run may change: caches, its environment, and a worker's copy of the project."""

from __future__ import annotations

import getpass
import os
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.hook.brief import services
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.private_files import CACHE_VARIABLES
from anabranch.launch.local import write_limits

_DEVICES = ("/dev", "/proc")  # CUDA writes to both.
_USUAL_CACHES = ("~/.cache", "~/.triton", "~/.nv", "~/.config/miopen", "~/Library/Caches", ".venv")
_VARIABLES = (*CACHE_VARIABLES, "UV_CACHE_DIR", "CUDA_CACHE_PATH", "VIRTUAL_ENV")
_COMPILER_CACHE = "TORCHINDUCTOR_CACHE_DIR"
_SHELLS = ("sh", "bash", "zsh", "dash", "fish", "make", "just")


def check(command: Sequence[str], notify: Callable[[str], None], *, has_copy: bool) -> None:
    """Without Landlock, nothing would stop a wrapper's `rm -r out` in the user's own project."""
    if write_limits.is_available():
        return
    if not has_copy and any(os.path.basename(word) in _SHELLS or word.endswith(".sh") for word in command):
        raise UsageError(
            "--estimate cannot keep a shell script from changing your files on this system, which lacks Linux's "
            "Landlock: give the Python command itself, or add `--on local` to run in a copy of the project"
        )
    notify(
        "this system lacks Linux's Landlock. Your files are safe from Python and torch, but not from other "
        "programs that the script starts"
    )


def variables(folder: Path) -> dict[str, str]:
    """The script gets its own temporary folder, because the usual one may hold the user's results."""
    (folder / "tmp").mkdir()
    return {"TMPDIR": str(folder / "tmp"), _COMPILER_CACHE: _compiler_cache(), **services.VARIABLES}


def _compiler_cache() -> str:
    """Return the folder that `torch.compile` uses alone."""
    user = f"uid_{os.getuid()}"
    with suppress(KeyError, OSError):  # A container's user may have no name.
        user = getpass.getuser()
    return os.environ.get(_COMPILER_CACHE) or os.path.join(tempfile.gettempdir(), f"torchinductor_{user}")


def writable(folder: Path, own_folder: str) -> list[str]:
    """A cache that contains the project or the home, as with HF_HOME=/workspace, does not count."""
    named = [_compiler_cache(), *filter(None, map(os.environ.get, _VARIABLES))]
    for cache in ("~/.cache", "~/.triton", *named):  # The script could not create them.
        with suppress(OSError):
            os.makedirs(os.path.expanduser(cache), exist_ok=True)
    caches = [os.path.realpath(os.path.expanduser(cache)) for cache in (*_USUAL_CACHES, *named)]
    precious = (Path.cwd(), Path.home().resolve(), Path(tempfile.gettempdir()).resolve())
    caches = [cache for cache in caches if not any(path.is_relative_to(cache) for path in precious)]
    return [str(folder), *_DEVICES, *filter(os.path.isdir, caches), *_copies(own_folder)]


def _copies(own_folder: str) -> list[str]:
    if not own_folder:
        return []
    layout = FileLayout.read(own_folder)
    mounted = [path for path in layout.shown if layout.has_view and os.path.isdir(path) and not os.path.islink(path)]
    return [os.path.realpath(path) for path in (own_folder, *mounted)]
