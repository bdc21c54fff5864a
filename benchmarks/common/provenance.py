"""Identifies the code that a result was measured with."""

from __future__ import annotations

import ast
import hashlib
from collections.abc import Iterable
from functools import cache
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "anabranch"

#: The code that decides what is merged, when, and how.
DECISIVE = (
    "spec.py",
    "merge",
    "orchestrator/core/rounds",
    "orchestrator/core/job",
    "orchestrator/core/members",
    "workers/member/versions/adoption.py",
    "workers/member/learner.py",
    "workers/member/steps",
    "orchestrator/planning",
    "engines/optimizer",
    "simulate/merge_time.py",
    "simulate/world.py",
)


@cache
def code_digest() -> str:
    """Return a digest of the merge and scheduling code."""
    paths = [PACKAGE / name for name in DECISIVE]
    return digest(file for path in paths for file in (sorted(path.rglob("*.py")) if path.is_dir() else [path]))


def digest(files: Iterable[Path]) -> str:
    """Hash Python files without their comments, docstrings and layout, which cannot change a result."""
    total = hashlib.sha256()
    for file in files:
        total.update(ast.unparse(_WithoutDocstrings().visit(ast.parse(file.read_text("utf-8")))).encode())
    return total.hexdigest()[:12]


class _WithoutDocstrings(ast.NodeTransformer):
    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        return None if isinstance(node.value, ast.Constant) else node
