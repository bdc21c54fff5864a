"""No modules in benchmarks/ import each other in a circle, not even inside a function or only for type checking."""

import ast
import graphlib
from importlib.util import resolve_name
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def imported_names(source, package):
    """Return the full names that a module imports. Some are modules, and others are objects within modules."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            names.update(f"{module}.{alias.name}" for alias in node.names)
    return names


def import_graph(folder):
    """Return each module of the package in `folder`, with the modules of that package that it imports."""
    names = {}
    for file in folder.rglob("*.py"):
        name = ".".join(file.relative_to(folder.parent).with_suffix("").parts)
        package = name.rpartition(".")[0]
        names[name.removesuffix(".__init__")] = imported_names(file.read_text("utf-8"), package)
    graph = {}
    for module, imported in names.items():
        owners = {name if name in names else name.rpartition(".")[0] for name in imported}
        graph[module] = owners & names.keys()
    return graph


def find_circle(graph):
    """Return the modules of one circle, or an empty set."""
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return set(error.args[1])
    return set()


def test_the_benchmarks_have_no_import_circle():
    graph = import_graph(ROOT / "benchmarks")
    assert "benchmarks.quality.jobs" in graph["benchmarks.quality.trials"]
    assert find_circle(graph) == set()


@pytest.mark.parametrize(
    "source",
    [
        "import package.first",
        "from package import first",
        "def later():\n    from .first import name",
        "if TYPE_CHECKING:\n    from package.first import Name",
    ],
)
def test_every_kind_of_import_closes_a_circle(source, tmp_path):
    folder = tmp_path / "package"
    folder.mkdir()
    (folder / "first.py").write_text("from package.second import name")
    (folder / "second.py").write_text(source)
    assert find_circle(import_graph(folder)) == {"package.first", "package.second"}
