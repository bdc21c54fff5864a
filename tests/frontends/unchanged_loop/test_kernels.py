"""A carried state is found behind code that the tracer cannot see through, and such code alone is no obstacle."""

import ctypes
import subprocess
import sys
import warnings
from contextlib import ExitStack

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.hook.options import LaunchOptions
from tests.support.training.turn_taker import BATCH, TURNS, TurnTaker


def through_pointers(source, target):
    ctypes.memmove(target.data_ptr(), source.data_ptr(), source.nbytes)
    return target


def through_arrays(source, target):
    target.numpy()[:] = source.numpy()
    return target


def by_an_extension(source, target):
    with torch._C.DisableTorchFunction():
        return target.copy_(source)


@torch.library.custom_op("anabranch_tests::fill", mutates_args=["target"])
def fill(source: torch.Tensor, target: torch.Tensor) -> None:
    target.copy_(source)


def by_an_operator(source):
    target = torch.zeros(BATCH, 4)
    fill(source, target)
    return target


def in_another_library(source):
    source.__dlpack__()
    with torch._C.DisableTorchFunction():
        return torch.from_dlpack(source * 2)


def scripted(function):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return torch.jit._script.script(function)  # Only older releases of torch offer it as `torch.jit.script`.


def halved(source):
    return source / 2


def distance(outputs, labels):
    return (outputs - labels).square().mean()


def unseen_distance(outputs, labels):
    difference = outputs - labels
    with torch._C.DisableTorchFunction():
        return difference.square().mean()


class Fused(torch.autograd.Function):
    @staticmethod
    def forward(_, outputs, labels):
        with torch._C.DisableTorchFunction():
            return distance(outputs, labels)

    @staticmethod
    def backward(_, gradient):
        return gradient.expand(BATCH, 4), None


def check(is_carried, move=halved, loss_of=distance, has_own_data=False, obstacle=None):
    states = [torch.zeros(BATCH, 4)]

    def body(model):
        outputs = model(worker.data[0])
        states.append(move(outputs.detach()))
        state = states[0 if is_carried else 1]
        del states[0]
        loss_of(outputs, state + worker.data[1]).backward()

    with ExitStack() as stack:
        worker = TurnTaker(stack, has_own_data=has_own_data)
        worker.run(body, TURNS[:5] if is_carried else TURNS)
    assert worker.evidence.obstacle is (Obstacle.CARRIED_STATE if is_carried else obstacle)
    assert not worker.evidence.stores_batches


MOVES = {
    "pointers": lambda source: through_pointers(source, torch.empty_like(source)),
    "pointers to zeros": lambda source: through_pointers(source, torch.zeros(BATCH, 4)),
    "arrays": lambda source: through_arrays(source, torch.empty_like(source)),
    "extension": lambda source: by_an_extension(source, torch.empty(BATCH, 4)),
    "operator": by_an_operator,
    "capsule": lambda source: torch.from_dlpack(torch.to_dlpack(source)),
    "shared array": lambda source: torch.from_numpy(source.numpy()),
    "another library": lambda source: in_another_library(source).clone(),
    "script": scripted(halved),
}
LOSSES = {
    "function": Fused.apply,
    "extension": unseen_distance,
    "script": scripted(distance),
    "closure": lambda outputs, labels: checkpoint(lambda rows: distance(rows, labels), outputs, use_reentrant=True),
}


@pytest.mark.parametrize("is_carried", [False, True])
class TestKernels:
    @pytest.mark.slow
    @pytest.mark.parametrize("name", MOVES)
    def test_one_that_makes_the_state(self, name, is_carried):
        check(is_carried, move=MOVES[name])

    @pytest.mark.slow
    @pytest.mark.parametrize("name", LOSSES)
    def test_one_that_makes_the_loss(self, name, is_carried):
        check(is_carried, loss_of=LOSSES[name])

    @pytest.mark.slow
    @pytest.mark.filterwarnings("ignore:The .grad attribute")  # The compiler looks at it.
    def test_compiled_ones(self, is_carried):
        check(is_carried, *(torch.compile(one, backend="aot_eager", fullgraph=True) for one in (halved, distance)))


def test_a_state_that_passes_through_a_list_is_found_without_a_loader_too():
    check(True, move=lambda source: torch.tensor(source.tolist()), has_own_data=True)


def test_so_is_one_that_returns_through_an_old_constructor():
    check(True, move=lambda source: torch.FloatTensor(source.tolist()))


def test_a_cache_in_the_shape_of_exported_outputs_is_no_state():
    cache = [torch.ones(BATCH, 4) for _ in TURNS]
    entries = iter(cache)
    check(False, move=lambda source: source.tolist() and next(entries))


def test_nor_is_a_batch_from_a_loaders_process():
    def receive(source):
        source.tolist()
        with torch._C.DisableTorchFunction():
            return torch.ones(BATCH, 4).share_memory_()

    check(False, move=receive, has_own_data=True, obstacle=Obstacle.OTHER_LOSS)  # Its predictions leave torch.


def test_torch_is_as_before_afterwards():
    before = [dict(vars(kind)) for kind in (*torch.autograd.Function.__mro__, torch.jit.ScriptFunction)]
    check(False, loss_of=Fused.apply)
    assert [dict(vars(kind)) for kind in (*torch.autograd.Function.__mro__, torch.jit.ScriptFunction)] == before


BINDS_EARLY = """
import torch
from anabranch.frontends.unchanged_loop.patches.operations import OpaqueKernel, observed_by

class Double(torch.autograd.Function):
    forward = backward = staticmethod(lambda _, tensor: 2 * tensor)

double, seen = Double.apply, []
with observed_by(lambda function, *_: seen.append(function)):
    double(torch.ones(1))
assert isinstance(seen[-1], OpaqueKernel)

weight = torch.ones(1, requires_grad=True)
torch.compile(lambda: double(weight) + Double.apply(weight), backend="eager", fullgraph=True)().backward()
assert weight.grad == 4
assert torch.compile(double, backend="eager")(weight) == 2
"""


@pytest.mark.processes
def test_a_launch_sees_a_function_that_was_bound_at_import_and_still_compiles_it(tmp_path):
    (tmp_path / "train.py").write_text(BINDS_EARLY)
    options = LaunchOptions(str(tmp_path / "started"), integration="anabranch.frontends.attach")
    subprocess.run([sys.executable, "train.py"], cwd=tmp_path, env=options.environment("redis://unused"), check=True)
