"""A worker's rates are lowered only within a step, and its settings and rates are compared with the job's."""

from contextlib import ExitStack

import pytest
import torch

from anabranch.engines.job_worker.metrics import shareable
from anabranch.engines.optimizer.rate_checks import RateComparison
from anabranch.engines.optimizer.rates import ShortenedMomentum
from anabranch.engines.optimizer.scaling import Factors
from anabranch.engines.optimizer.step import BatchPart, OptimizerStep
from anabranch.errors import UsageError


@pytest.mark.parametrize("call", [lambda step, closure: step(closure), lambda step, closure: step(closure=closure)])
def test_a_rate_that_the_script_sets_within_a_step_is_lowered_for_that_step_and_then_stays(call):
    weight, seen = torch.nn.Parameter(torch.zeros(())), []
    optimizer = torch.optim.SGD([weight], 1.0)

    def closure():
        seen.append(optimizer.param_groups[0]["lr"])
        optimizer.param_groups[0]["lr"], weight.grad = 0.5, torch.ones(())

    with ExitStack() as stack:
        step = OptimizerStep([optimizer])
        step.install(stack)
        step.begin(BatchPart(1, 16))
        call(optimizer.step, closure)
    assert (seen, weight.item(), optimizer.param_groups[0]["lr"], step.used_rates()) == ([1.0], -0.125, 0.5, [0.5])
    optimizer.step()
    assert weight.item() == -0.625


def test_a_rate_in_a_tensor_is_scaled_once_and_keeps_its_address():
    weights, rate, seen = [torch.nn.Parameter(torch.zeros(())) for _ in range(2)], torch.tensor(0.5), []
    optimizer = torch.optim.SGD([{"params": [weight]} for weight in weights], rate)
    sum(weights).backward()
    with ExitStack() as stack:
        step = OptimizerStep([optimizer])
        step.install(stack)
        optimizer.register_step_pre_hook(lambda *_: seen.extend(one is rate for one in step.rates()))
        step.begin(BatchPart(1, 4))
        optimizer.step()
    assert ([weight.item() for weight in weights], rate.item(), seen) == ([-0.25, -0.25], 0.5, [True, True])


class Facts(dict):
    are_shared, known, propose = True, dict.get, dict.setdefault


def test_of_two_workers_with_different_rates_the_later_one_stops(caplog):
    facts = Facts()
    first, late = (RateComparison(facts, 100, joined_at, strict=True) for joined_at in (0, 40))
    for step, workers in ((50, [(first, 0.001), (late, 0.00102)]), (51, [(late, 0.01), (first, 0.001)])):
        for worker, rate in workers:
            worker.sample(step, [rate])
            worker.check()
    assert [record.message[:60] for record in caplog.records] == [
        "the learning rate at step 52 is 0.001 here and 0.01 on anoth"
    ]
    facts["rates at 52"] = [0, [0.001]]
    late.sample(52, [0.01])
    with pytest.raises(UsageError, match=r"step 53 is 0\.01 here and 0\.001 on another worker"):
        late.check()


def test_metrics_that_cannot_be_stored_are_left_out_but_not_the_monitored_one():
    metrics = {"image": object(), "samples": ["a row"], "table": torch.zeros(10_000), "loss": torch.tensor(0.5)}
    metrics |= {f"class {number}": 0.1 for number in range(5000)} | {"a long name of the monitored metric": 1.0}
    shared = shareable(metrics, "a long name of the monitored metric")
    assert (shared["loss"], shared["a long name of the monitored metric"]) == (0.5, 1.0)
    assert not {"image", "samples", "table", "class 4999"} & shared.keys()


@pytest.mark.parametrize(("kind", "used"), [(torch.optim.AdamW, 0.81), (torch.optim.RAdam, 0.9)])
def test_a_step_that_stands_for_two_lets_adams_momentum_fade_twice(kind, used):
    weight, seen = torch.nn.Parameter(torch.zeros(1)), []
    step = OptimizerStep([optimizer := kind([weight])])
    with ExitStack() as stack:
        step.install(stack)
        optimizer.register_step_pre_hook(lambda *_: seen.append(optimizer.param_groups[0]["betas"]))
        step.begin(BatchPart(8, 8, factors=[Factors(stride=2)]))
        optimizer.step()
    assert (seen, optimizer.param_groups[0]["betas"]) == ([(pytest.approx(used), 0.999)], (0.9, 0.999))


def test_a_stride_with_a_long_momentum_goes_as_far_as_the_steps_that_it_stands_for():
    def distance(stride):
        weight = torch.nn.Parameter(torch.zeros(()))
        optimizer = torch.optim.SGD([weight], 0.01 * stride, momentum=0.99)
        momentum = ShortenedMomentum()
        for _ in range(120 // stride):
            weight.grad = torch.ones(())
            momentum.shorten(optimizer, stride)
            optimizer.step()
            momentum.restore()
        assert (optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["momentum"]) == (0.01 * stride, 0.99)
        return weight.item()

    assert distance(4) == pytest.approx(distance(1), rel=0.06)
