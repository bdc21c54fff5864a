"""Lists the functions of libraries that reach a file without Python's `open`, and wraps them.

`file_wrappers.py` notes their paths for `launch --on`, and `private_wrappers.py` redirects them. This module runs at
the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple

from anabranch.hook.wrapping import FunctionWrapper, wrap_function

# The uses of a path, named after the methods of `PrivateFiles`.
READS = "for_reading"
WRITES = "for_writing"
CHANGES = "for_changing"  # A part of what the path holds may remain.
MOVES = "for_moving"
OPENS = "by_mode"  # The function reads or changes, depending on the `mode` after the path.


class PathFunction(NamedTuple):
    """A library function or method ("File.__init__") that takes a file's path as argument number `place`."""

    name: str
    place: int
    keyword: str
    use: str
    saves_model: bool = False

    def path_in(self, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        return args[self.place] if len(args) > self.place else named.get(self.keyword)

    def use_in(self, args: tuple[Any, ...], named: dict[str, Any]) -> str:
        """Return what a call with these arguments does to its file, which may depend on its `mode`."""
        if self.use != OPENS:
            return self.use
        mode = args[self.place + 1] if len(args) > self.place + 1 else named.get("mode", "r")
        return READS if mode == "r" else CHANGES


_LIGHTNING = [PathFunction("_atomic_save", 1, "filepath", WRITES, saves_model=True)]
BY_MODULE = {
    "torch.serialization": [
        PathFunction("save", 1, "f", WRITES, saves_model=True),
        PathFunction("load", 0, "f", READS),
    ],
    "torch.jit._serialization": [PathFunction("load", 0, "f", READS)],
    "torch.jit._script": [
        PathFunction("ScriptModule.save", 1, "f", WRITES, saves_model=True),
        PathFunction("RecursiveScriptModule.save", 1, "f", WRITES, saves_model=True),
    ],
    "safetensors": [PathFunction("serialize_file", 1, "filename", WRITES)],
    "safetensors.torch": [
        PathFunction("save_file", 1, "filename", WRITES, saves_model=True),
        PathFunction("load_file", 0, "filename", READS),
    ],
    "lightning_fabric.utilities.cloud_io": _LIGHTNING,
    "lightning.fabric.utilities.cloud_io": _LIGHTNING,
    "transformers.tokenization_utils_base": [
        PathFunction("PreTrainedTokenizerBase.save_pretrained", 1, "save_directory", CHANGES)
    ],
    "cv2": [PathFunction("imwrite", 0, "filename", WRITES), PathFunction("imread", 0, "filename", READS)],
    "pyarrow": [PathFunction("memory_map", 0, "path", READS), PathFunction("input_stream", 0, "source", READS)],
    "pyarrow.dataset": [PathFunction("dataset", 0, "source", READS)],
    "pyarrow.parquet": [
        PathFunction("write_table", 1, "where", WRITES),
        PathFunction("read_table", 0, "source", READS),
    ],
    "h5py._hl.files": [PathFunction("File.__init__", 1, "name", OPENS)],
    "sqlite3.dbapi2": [PathFunction("connect", 0, "database", CHANGES)],
    "_winapi": [
        PathFunction("CopyFile2", 0, "existing_file_name", READS),
        PathFunction("CopyFile2", 1, "new_file_name", WRITES),
    ],
}


def wrap_module(module: ModuleType, call: Callable[..., Any]) -> None:
    """Wrap the functions of a module of `BY_MODULE`, before any other module imports them from there.

    `call` gets the table's entry, the original function and then its arguments.
    """
    for entry in BY_MODULE[module.__name__]:
        kind, _, name = entry.name.rpartition(".")
        if kind and hasattr(getattr(module, kind, None), name):
            wrap_function(getattr(module, kind), name, partial(call, entry))
        elif not kind and name in vars(module):
            setattr(module, name, FunctionWrapper(module, name, partial(call, entry)))
