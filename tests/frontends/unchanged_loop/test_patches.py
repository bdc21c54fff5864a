"""The patches of torch are in one place, and rely only on listed names."""

import ast
import re
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.frontends import unchanged_loop
from anabranch.frontends.unchanged_loop.patches.operations import observe_operations, unobserved
from anabranch.frontends.unchanged_loop.patches.optimizer_steps import watch_steps
from anabranch.frontends.unchanged_loop.patches.private_names import PRIVATE_NAMES, check_torch

SOURCES = sorted(Path(unchanged_loop.__file__).parent.rglob("*.py"))
NOT_OF_TORCH = {"_marks", "_sums", "_on_rank_0", "_register_atexit", "_replace", "_asdict"}
# Only instances have these, so `check_torch` cannot look for them. A worker that lacks one fails at its first use.
INSTANCE_NAMES = {
    "module": "_backward_pre_hooks _forward_hooks _forward_pre_hooks",
    "iterator with processes": """
        _base_seed _dataset_kind _index_queues _send_idx _task_info _tasks_outstanding _worker_queue_idx_cycle
    """,
    "node of a sum": "_saved_self_sym_sizes _sequence_nr",
    "node of a division": "_saved_other",
    "node of a cross entropy": "_saved_reduction _saved_self _saved_total_weight _saved_weight",
}


def private_names_in(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self":
            yield node.attr
        elif isinstance(node, ast.ImportFrom) and node.module.startswith("torch"):
            yield from [*node.module.split("."), *(alias.name for alias in node.names)]


def test_every_private_name_of_torch_is_listed():
    used = {name for path in SOURCES for name in private_names_in(path) if re.match(r"_[^_]", name)}
    listed = {name for names in (PRIVATE_NAMES | INSTANCE_NAMES).values() for name in names.split()}
    assert used - NOT_OF_TORCH - listed == set()


def test_only_one_subpackage_patches_torch():
    patching = {path.name for path in SOURCES if path.parent.name != "patches" and ".patching " in path.read_text()}
    assert patching == {"failures.py"}  # It wraps `sys.exit`.


def test_a_torch_without_one_of_them_is_refused(monkeypatch):
    check_torch()
    monkeypatch.delattr(nn.Module, "_call_impl")
    with pytest.raises(UsageError, match=r"lacks torch\.nn\.Module\._call_impl"):
        check_torch()


@pytest.mark.processes
def test_the_instances_have_their_names():
    logits = torch.zeros(1, 2, requires_grad=True)
    instances = {
        "module": nn.Identity(),
        "iterator with processes": iter(DataLoader([0], num_workers=1)),
        "node of a sum": logits.sum().grad_fn,
        "node of a division": (logits / 2).grad_fn,
        "node of a cross entropy": nn.functional.cross_entropy(logits, torch.tensor([0])).grad_fn,
    }
    for kind, names in INSTANCE_NAMES.items():
        assert set(names.split()) <= set(dir(instances[kind]))


def test_a_suppressed_step_runs_only_its_closure_and_a_skipped_one_is_seen():
    events = []

    class Noting(torch.optim.Optimizer):
        def step(self, closure=None):
            events.append("code")

    observer = SimpleNamespace(
        before_step=lambda _: events.append("attempt"),
        suppresses=lambda _: "code" in events,
        after_skipped_step=lambda _: events.append("skipped"),
    )
    with ExitStack() as stack:
        watch_steps(observer, stack)
        weight = nn.Parameter(torch.ones(1))
        optimizer = Noting([weight], {})
        optimizer.step()
        assert optimizer.step(lambda: 7) == 7
        scaler = torch.amp.GradScaler("cpu")
        scaler.scale(weight * float("inf")).backward()
        scaler.step(optimizer)
    assert events == ["attempt", "code", "attempt", "skipped"]


def test_the_observation_may_begin_and_end_within_a_mode_of_the_script():
    class Own(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            return func(*args, **kwargs or {})

    seen = []
    with Own():
        observe_operations(lambda function, *_: seen.append(function))
    torch.ones(1)
    with torch.device("meta"), unobserved():
        assert torch.zeros(1).is_meta
    with Own():
        observe_operations(None)
    assert torch.ones in seen
    assert torch.zeros not in seen
    assert not torch.overrides.has_torch_function([torch.ones(1)])
