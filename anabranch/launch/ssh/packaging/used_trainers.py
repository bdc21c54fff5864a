"""Finds the trainers that a command would run, by following its script's imports within the project.

A library may be installed, imported for its tokenizers, or used by another script, and none of that counts. The
script's own process checks whatever is missed here.
"""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

MAX_MODULES = 500

#: The package whose version decides, by the module from which a script takes its trainer.
_PACKAGES = {
    "transformers": "transformers",
    "trl": "transformers",
    "sentence_transformers": "transformers",
    "lightning": "lightning",
    "pytorch_lightning": "pytorch-lightning",
}
_TRAINER = re.compile(r"\w*Trainer|LightningCLI")
_HYDRA_TARGET = re.compile(r"_target_:\s*[\"']?([\w.]+Trainer)\b")
_SHARE = "anabranch.share"


def find(command_text: str, start: Path, import_folders: Sequence[Path], settings: Sequence[Path]) -> set[str]:
    """Return the packages of the trainers. `command_text` includes the wrappers, and `settings` are YAML files."""
    scripts = [start / name for name in re.findall(r"[\w./-]+\.py\b", command_text)]
    folders = [*(script.parent for script in scripts), start, *import_folders]
    for module in re.findall(r"\s-m\s+([\w.]+)", command_text):
        scripts += [*_files_of(module, folders), *_files_of(f"{module}.__main__", folders)]
    imported, called = _follow(scripts, folders)
    if _SHARE in called:
        return set()
    if any(name.startswith("hydra") for name in imported):
        libraries = {name.partition(".")[0] for name in imported}
        targets = [target for file in settings for target in _HYDRA_TARGET.findall(file.read_text(errors="replace"))]
        called.update(target for target in targets if target.partition(".")[0] in libraries)
    if re.match(r"(\S*/)?trl\s", command_text):
        called.add("trl.Trainer")
    modules = {name.partition(".")[0] for name in called if _TRAINER.fullmatch(name.rpartition(".")[2])}
    return {_PACKAGES[module] for module in modules if module in _PACKAGES}


def _follow(scripts: Sequence[Path], folders: Sequence[Path]) -> tuple[set[str], set[str]]:
    """Return the full names that these scripts and their modules import, and those that they call or inherit from."""
    imported: set[str] = set()
    called: set[str] = set()
    files = list(dict.fromkeys(scripts))
    for file in files:
        nodes = _nodes(file)
        meanings = {}
        for local_name, meaning, module, level in _imports(nodes):
            meanings[local_name] = meaning
            imported.add(module)
            found = _files_of(module, file.parents[level - 1 : level] if level else folders)
            if len(files) < MAX_MODULES:
                files += [other for other in found if other not in files]
        for expression in _called(nodes):
            first, dot, rest = ast.unparse(expression).partition(".")
            if first in meanings:
                called.add(meanings[first] + dot + rest)
    return imported, called


def _nodes(file: Path) -> list[ast.AST]:
    """The script's Python may be newer than this one, and it reports a wrong file itself."""
    with suppress(OSError, SyntaxError, ValueError, RecursionError), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return list(ast.walk(ast.parse(file.read_bytes())))
    return []


def _imports(nodes: Sequence[ast.AST]) -> Iterator[tuple[str, str, str, int]]:
    """Yield each name that an import binds, its meaning, the module that it may load, and its leading dots."""
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                yield alias.asname or top, alias.name if alias.asname else top, alias.name, 0
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                module = f"{node.module or ''}.{alias.name}".lstrip(".")
                yield alias.asname or alias.name, "." * node.level + module, module, node.level


def _called(nodes: Sequence[ast.AST]) -> Iterator[ast.expr]:
    for node in nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name | ast.Attribute):
            yield node.func
        elif isinstance(node, ast.ClassDef):
            yield from node.bases


def _files_of(module: str, folders: Sequence[Path]) -> list[Path]:
    """Return the project's files that importing a module would run."""
    parts = module.split(".")
    stems = [folder.joinpath(*parts[:length]) for folder in folders for length in range(1, len(parts) + 1)]
    return [file for stem in stems for file in (Path(f"{stem}.py"), stem / "__init__.py") if file.is_file()]
