"""The package keeps to one plain statement per line, and to class names that a search can find."""

import ast
from collections import Counter
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "anabranch"


def is_packed_assignment(node):
    """A swap such as `a, b = b, a` needs to be one statement."""
    if not isinstance(node, ast.Assign):
        return False
    if len(node.targets) > 1:
        return True
    [target] = node.targets
    if not isinstance(target, ast.Tuple) or not isinstance(node.value, ast.Tuple):
        return False
    return sorted(map(ast.unparse, target.elts)) != sorted(map(ast.unparse, node.value.elts))


def is_nested_conditional(node):
    return isinstance(node, ast.IfExp) and sum(isinstance(part, ast.IfExp) for part in ast.walk(node)) > 1


@pytest.mark.parametrize(
    ("line", "is_plain"),
    [
        ("a, b = 1, 2", False),
        ("a = b = 1", False),
        ("a = 1 if b else 2 if c else 3", False),
        ("a, b = b, a", True),
        ("a, b = pair", True),
        ("a = 1 if b else 2", True),
    ],
)
def test_packed_statements_are_recognized(line, is_plain):
    packed = [node for node in ast.walk(ast.parse(line)) if is_packed_assignment(node) or is_nested_conditional(node)]
    assert (not packed) is is_plain


@pytest.mark.slow
def test_no_line_is_packed_and_every_public_class_has_its_own_name():
    packed = []
    classes = Counter()
    for path in sorted(PACKAGE.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if is_packed_assignment(node) or is_nested_conditional(node):
                packed.append(f"{path.relative_to(PACKAGE)}:{node.lineno}")
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                classes[node.name] += 1
    assert packed == []
    # Both trainers' callbacks were released under this name, which their checkpoints and logs show.
    assert [name for name, count in classes.items() if count > 1] == ["AnabranchCallback"]
