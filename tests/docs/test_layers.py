"""Which layer may import which: the table in ARCHITECTURE.md, checked for every import, without exceptions."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "anabranch"
COMMON = {"errors", "_version", "_util", "adapters", "files", "system", "text", "values", "toml_files"}
ENTRY_POINTS = {"cli", "commands", "chaos", "report", "__main__", "__init__"}
FORWARDING = "anabranch.workers.integrations"


def table() -> dict[str, tuple[set[str], set[str]]]:
    """Layer: what of ours it may import, what of others it never does."""
    text = (ROOT / "ARCHITECTURE.md").read_text()
    rows = re.findall(r"^\| `([\w/]+)` \| (.*?) \| (.*?) \|$", text, re.MULTILINE)
    names = [(layer, *({n.strip() for n in cell.split(",")} - {"–"} for cell in cells)) for layer, *cells in rows]
    return {layer: (allowed, never) for layer, allowed, never in names}


LAYERS = table()


def modules() -> dict[str, Path]:
    names = {".".join(p.relative_to(ROOT).with_suffix("").parts): p for p in PACKAGE.rglob("*.py")}
    return {name.removesuffix(".__init__"): path for name, path in names.items()}


MODULES = modules()


@cache
def imports(path: Path) -> tuple[str, ...]:
    """Everything that is imported anywhere in a file, also lazily, by its name or for types only."""
    return tuple(_imports(path))


def _imports(path: Path) -> Iterator[str]:
    source = path.read_text()
    walk = ast.walk if "import_module" in source else _statements
    for node in walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                full = f"{node.module}.{alias.name}"
                yield full if full in MODULES else node.module
        elif isinstance(node, ast.Call) and _calls_import_module(node):
            yield from (one.value for one in node.args if isinstance(one, ast.Constant))


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    """Walk a tree without its expressions, which are most of it."""
    yield node
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, block, ()):
            yield from _statements(child)


def _calls_import_module(call: ast.Call) -> bool:
    """This also finds `asyncio.to_thread(import_module, name)`."""
    return any(getattr(one, "id", getattr(one, "attr", "")) == "import_module" for one in (call.func, *call.args))


def layer_of(module: str) -> str:
    """The layer of one of our modules: the innermost that the table has."""
    parts = module.replace("._util.", ".").split(".")[1:]  # each utility is a layer of its own
    for length in range(len(parts), 0, -1):
        if "/".join(parts[:length]) in LAYERS:
            return "/".join(parts[:length])
    return parts[0] if parts else "__init__"


def test_every_module_has_a_layer() -> None:
    unassigned = {name for name in MODULES if layer_of(name) not in LAYERS.keys() | COMMON | ENTRY_POINTS | FREE}
    assert not unassigned


FREE = {"loops", "faults", "recordings", "shuffle", "launch"}  # they import nothing of ours but errors


def test_modules_import_what_their_layers_may() -> None:
    wrong = []
    for module in sorted(MODULES):
        layer = layer_of(module)
        if layer in ENTRY_POINTS or module.startswith(FORWARDING):
            continue
        allowed, never = LAYERS.get(layer, (set(), {"torch"}))
        for name in imports(MODULES[module]):
            if name in MODULES or name.startswith("anabranch."):
                if (there := layer_of(name)) not in allowed | COMMON | {layer}:
                    wrong.append(f"{module} imports {name}, of {there}")
            elif name.split(".")[0] in never:
                wrong.append(f"{module} imports {name}")
    assert not wrong, "\n".join(wrong)


def section(heading: str) -> str:
    text = (ROOT / "ARCHITECTURE.md").read_text()
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0]


@pytest.mark.parametrize(
    ("package", "heading"),
    [
        ("anabranch.workers.", "Inside the workers"),
        ("anabranch.launch.ssh.", "Inside the launcher"),
        ("anabranch.frontends.unchanged_loop.", "An unchanged loop"),
    ],
)
def test_a_part_of_a_package_imports_only_from_earlier_levels(package: str, heading: str) -> None:
    rows = re.findall(r"^\| (\d+) \| (.*?) \|", section(heading), re.MULTILINE)
    levels = {part: int(level) for level, cell in rows for part in re.findall(r"`(\w+)(?:/|\.py)`", cell)}
    parts = {name: name.removeprefix(package).split(".")[0] for name in MODULES if name.startswith(package)}
    assert set(parts.values()) == set(levels)
    assert not [
        f"{module} imports {name}"
        for module, part in parts.items()
        for name in imports(MODULES[module])
        if parts.get(name, part) != part and levels[parts[name]] >= levels[part]
    ]


def test_an_unchanged_loop_and_the_shared_parts_of_the_engines_need_no_job_worker() -> None:
    job_worker = "anabranch.engines.job_worker"
    for module, path in MODULES.items():
        is_shared = module.startswith("anabranch.engines") and not module.startswith(job_worker)
        if is_shared or module.startswith("anabranch.frontends.unchanged_loop"):
            assert not [name for name in imports(path) if name.startswith(job_worker)], module


def test_the_core_takes_only_messages_of_the_queue() -> None:
    for module, path in MODULES.items():
        if layer_of(module) == "orchestrator/core":
            of_queue = {name for name in imports(path) if name.startswith("anabranch.queue")}
            assert of_queue <= {"anabranch.queue.protocol.messages"}, module


def test_no_modules_import_each_other_in_a_circle() -> None:
    graph = {name: {other for other in imports(path) if other in MODULES} - {name} for name, path in MODULES.items()}
    behind: dict[str, set[str]] = defaultdict(set)

    def reach(name: str, path: tuple[str, ...]) -> None:
        assert name not in path, "a circle: " + " → ".join([*path[path.index(name) :], name])
        if name not in behind:
            for other in sorted(graph[name]):
                reach(other, (*path, name))
                behind[name] |= {other} | behind[other]

    for name in sorted(graph):
        reach(name, ())


def test_every_row_of_the_table_is_a_layer_that_is_there() -> None:
    for layer in LAYERS:
        assert (PACKAGE / layer).is_dir() or (PACKAGE / f"{layer}.py").exists(), layer


def test_every_file_and_folder_that_the_page_names_is_there() -> None:
    """The page may leave out the first folders of a path."""
    tops = ("anabranch", "benchmarks", "docs", "scripts", "tests")
    paths = [path for top in tops for path in (ROOT / top).rglob("*")]
    existing = [path.as_posix() for path in paths if "__pycache__" not in path.parts]
    named = set(re.findall(r"`([\w/]+(?:\.py|\.md|/))`", (ROOT / "ARCHITECTURE.md").read_text()))
    assert len(named) > 50
    assert [name for name in named if not any(path.endswith(f"/{name.rstrip('/')}") for path in existing)] == []


def test_nothing_outside_the_core_changes_its_state() -> None:
    """It is looked at everywhere, and assigned nowhere."""
    assigned, called = r"(\[[^\]]*\])?\s*(=(?!=)|\+=|-=)", r"\.(append|add|pop|clear|update|remove|discard)\("
    wrong = re.compile(rf"\bstate\.\w+({assigned}|{called})")
    beginning = {"loading.py", "stored_run.py"}  # a state that no core has yet
    for module, path in MODULES.items():
        if layer_of(module) in ("orchestrator", "orchestrator/web", "simulate") and path.name not in beginning:
            found = [line for line in path.read_text().splitlines() if wrong.search(line)]
            assert not found, f"{module}: {found}"


@pytest.mark.slow
def test_helpers_are_shared_through_the_support_package() -> None:
    for path in (ROOT / "tests").rglob("*.py"):
        assert not [name for name in imports(path) if name.startswith("tests.") and ".test_" in name], path


def test_benchmarks_import_nothing_from_tests() -> None:
    for path in (ROOT / "benchmarks").rglob("*.py"):
        assert not [name for name in imports(path) if name.split(".")[0] == "tests"], path
