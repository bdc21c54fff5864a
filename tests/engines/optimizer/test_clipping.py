"""A part of the batch is clipped only if its contribution to the mean gradient exceeds the script's limit."""

import asyncio
from contextlib import ExitStack

import pytest
import torch
from torch.nn.utils import clip_grad_norm_  # by name, and before any job has begun
from torch.utils.data import DataLoader

import anabranch
from anabranch.engines.optimizer.fixed_scaling import fixed_factors
from anabranch.engines.optimizer.step import BatchPart, OptimizerStep
from tests.support.harness import bench
from tests.support.training.sessions import give_every_worker, spec_of


def weight_with_gradient(value=100.0):
    weight = torch.nn.Parameter(torch.zeros(1))
    weight.grad = torch.full((1,), value)
    return weight


def quarter_step(optimizers, stack):
    step = OptimizerStep(optimizers)
    step.install(stack, scales_clipping=True)
    step.begin(BatchPart(1, 4))
    return step


def in_two_calls(parameters, limit):
    parameters = list(parameters)
    norm = torch.nn.utils.get_total_norm([parameter.grad for parameter in parameters])
    torch.nn.utils.clip_grads_with_norm_(parameters=iter(parameters), max_norm=limit, total_norm=norm)
    return norm


@pytest.mark.parametrize(
    ("kind", "part", "factor"),
    [
        ("AdamW", 1, 8),
        ("AdamW", 4, 4),
        ("Adam", 12, 16 / 12),
        ("AdamW", 16, 1),
        ("AdamW", 32, 1),
        ("AdamW", 0, 1),
        ("SGD", 2, 1),
    ],
)
def test_the_limit_of_adam_grows_as_the_part_shrinks(kind, part, factor):
    assert fixed_factors(getattr(torch.optim, kind)([weight_with_gradient()]), part, 16).limit == factor


@pytest.mark.slow
@pytest.mark.parametrize(
    "clip",
    [
        clip_grad_norm_,
        in_two_calls,
        torch.compile(clip_grad_norm_, backend="eager"),
    ],
)
def test_the_limit_is_raised_only_for_the_jobs_weights_and_only_during_the_job(clip):
    weight = weight_with_gradient()

    def clipped(parameter, gradient):
        parameter.grad.fill_(gradient)
        assert clip([parameter], 0.5) == gradient, "the script logs the true norm"
        return pytest.approx(parameter.grad.item())

    with ExitStack() as stack:
        step = quarter_step([torch.optim.Adam([weight])], stack)
        assert [clipped(weight, 100), clipped(weight, 1.5), clipped(weight_with_gradient(), 100)] == [2, 1.5, 0.5]
        step.begin(BatchPart(2, 4))
        assert clipped(weight, 100) == 1
    assert clipped(weight, 100) == 0.5


@pytest.mark.skipif(torch.__version__ < "2.11", reason="torch 2.10 cannot compile its own clipping as one graph")
def test_clipping_that_is_compiled_as_one_graph_follows_the_part_without_compiling_again():
    model, graphs = torch.nn.ParameterList([weight_with_gradient()]), []

    @torch.compile(fullgraph=True, dynamic=False, backend=lambda graph, _: graphs.append(graph) or graph)
    def clip():
        return clip_grad_norm_(list(model.parameters()), 1.0)

    with ExitStack() as stack:
        step = quarter_step([torch.optim.Adam(model.parameters())], stack)
        for items in (8, 4, 2, 1):
            step.begin(BatchPart(items, 8))
            model[0].grad.fill_(100)
            assert (clip().item(), model[0].grad.item()) == pytest.approx((100, 8 / items))
    assert len(graphs) == 1


def test_gradients_that_are_clipped_together_keep_the_limit_if_sgd_trains_some():
    one, other = weight_with_gradient(3.0), weight_with_gradient(4.0)
    with ExitStack() as stack:
        optimizers = [torch.optim.Adam([one]), torch.optim.SGD([other])]
        quarter_step(optimizers, stack)
        clip_grad_norm_([one, other], 1.0)
    assert [one.grad.item(), other.grad.item()] == pytest.approx([0.6, 0.8])


@pytest.mark.parametrize(("is_on", "part", "limit"), [(True, 1, 4), (True, 4, 1), (False, 1, 1)])
async def test_a_real_worker_clips_at_the_limit_of_its_part(run_url, run_name, monkeypatch, is_on, part, limit):
    def train(url):
        model, norms = torch.nn.Linear(1, 1, bias=False), []
        optimizer = torch.optim.Adam(model.parameters())
        with anabranch.join(url, model, optimizer) as session:
            for batches in anabranch.Job(session, DataLoader(range(32), 1), epochs=1, accumulation=4).steps():
                model.weight.grad = torch.full((1, 1), 100.0)
                clip_grad_norm_(model.parameters(), 1.0)
                norms.append((len(batches), round(model.weight.grad.item(), 3)))
                optimizer.step()
                session.step(1)
        return norms

    give_every_worker(monkeypatch, part=part)
    async with bench(
        run_url, spec_of(run_name, job={"exact_epochs": True, "scale_clipping": is_on}, merge={"matrix": "lift"})
    ) as run:
        norms = await asyncio.to_thread(train, run.url)
    assert {norm for size, norm in norms if size == part} == {limit}
