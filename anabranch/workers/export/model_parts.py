"""Separates the tensors of a checkpoint that do not belong to its transformers model, and names their files."""

from __future__ import annotations

import json
from typing import Any

from numpy.typing import NDArray

from anabranch.checkpoints.reading import Restored
from anabranch.errors import CheckpointError
from anabranch.workers.export.settings_files import stored_files
from anabranch.workers.model.saved_files import MODULES, OUTSIDE, is_inside

OUTSIDE_FILE = "optimizer_only.safetensors"

Tensors = dict[str, NDArray[Any]]  # float32, or int64 for counters


def split_parts(tensors: Tensors, restored: Restored) -> tuple[Tensors, dict[str, Tensors]]:
    """Return the tensors of the transformers model under its own names, and all others by file."""
    prefix = restored.description.get("prefix", "")
    modules = _modules(restored)
    main: Tensors = {}
    others: dict[str, Tensors] = {}
    for name, array in tensors.items():
        module, _, rest = name.partition(".")
        if name.startswith(OUTSIDE):
            others.setdefault(OUTSIDE_FILE, {})[name] = array
        elif name.startswith(prefix):
            main[name.removeprefix(prefix)] = array
        elif modules.get(module):
            others.setdefault(f"{modules[module]}/model.safetensors", {})[rest] = array
        else:
            raise CheckpointError(f"{name!r} belongs to no module that can be exported: use --format safetensors")
    return main, others


def _modules(restored: Restored) -> dict[str, str]:
    """Map the modules of a SentenceTransformer to their folders."""
    listed = json.loads(stored_files(restored).get(MODULES, "[]"))
    return {module["name"]: module["path"] for module in listed if is_inside(module["path"])}
