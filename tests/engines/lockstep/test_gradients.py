"""Gradients that pass through a worker's codec and the host's sum come back as the sum of all workers' gradients."""

import pytest
import torch
from torch import nn

from anabranch.engines.lockstep.gradients import Gradients
from anabranch.errors import UnusablePayload
from anabranch.merge.codecs import INTEGER_BITS
from anabranch.merge.gradient_sum import GRADIENT_CODECS, add_gradients

SHAPES = [(3,), (40, 50), (), (4, 3, 5, 5), (130,)]


def small_spans(start, stop):
    return ((low, min(low + 128, stop)) for low in range(start, stop, 128))


@pytest.fixture(autouse=True)
def small_fragments_and_blocks(monkeypatch):
    monkeypatch.setattr("anabranch.merge.gradient_sum.spans", small_spans)
    monkeypatch.setattr("anabranch.queue.protocol.messages.GRADIENT_FRAGMENT_ELEMENTS", 512)


class Exchange:
    def __init__(self, workers=2, dtype=torch.float32):
        self.workers = [
            Gradients([nn.Parameter(torch.zeros(one, dtype=dtype)) for one in SHAPES]) for _ in range(workers)
        ]
        self._residuals = {}

    def draw(self):
        """Give each worker a gradient, and return their sum."""
        for worker in self.workers:
            for number, parameter in enumerate(worker.parameters):
                parameter.grad = 100.0**-number * torch.randn_like(parameter)
        return [sum(one.grad for one in same) for same in zip(*(one.parameters for one in self.workers), strict=True)]

    def run(self, codec):
        """Return the first worker's gradients afterwards."""
        payloads = []
        for index, size in enumerate(self.workers[0].sizes):
            parts = [(codec, worker.encode(index, codec)) for worker in self.workers]
            total = add_gradients(parts, size, self._residuals.get(index))
            self._residuals[index] = total.residual
            payloads.append((total.codec, total.payload))
        kinds = bytes(map(max, zip(*(worker.kinds() for worker in self.workers), strict=True)))
        for worker in self.workers:
            worker.replace(payloads, kinds)
        return [parameter.grad for parameter in self.workers[0].parameters]


def error(found, wanted):
    return max(float((one - other).norm() / other.norm()) for one, other in zip(found, wanted, strict=True))


@pytest.mark.parametrize(("codec", "most"), [("fp32", 1e-7), ("bf16", 0.03), ("int8", 0.03), ("int4", 0.4)])
def test_each_tensor_has_the_precision_of_the_codec_whatever_its_neighbors_hold(codec, most):
    torch.manual_seed(0)
    exchange = Exchange()
    wanted = exchange.draw()
    assert len(exchange.workers[0].sizes) > 3
    assert error(exchange.run(codec), wanted) < most
    for first, second in zip(*(worker.parameters for worker in exchange.workers), strict=True):
        assert torch.equal(first.grad, second.grad)


@pytest.mark.parametrize("codec", INTEGER_BITS)
def test_rounding_errors_do_not_add_up(codec):
    torch.manual_seed(0)
    exchange = Exchange(workers=3)
    missing = torch.zeros(SHAPES[1])
    errors = []
    for _ in range(100):
        missing += exchange.draw()[1]
        missing -= exchange.run(codec)[1]
        errors.append(missing.norm())
    assert errors[-1] < 1.5 * errors[0]


@pytest.mark.parametrize("spread", [0.0, 0.3, 0.6])
@pytest.mark.parametrize("is_cpu", [True, False])
def test_four_bits_keep_the_length_of_adams_steps(spread, is_cpu, monkeypatch):
    """The elements' usual sizes differ by this `spread` of their logarithms."""
    torch.manual_seed(0)
    exchange = Exchange()
    sizes = (spread * torch.randn(SHAPES[1])).exp()
    monkeypatch.setattr(torch.Tensor, "is_cpu", is_cpu)
    wanted, found = [], []
    for _ in range(100):
        exchange.draw()
        wanted.append(sum(worker.parameters[1].grad.mul_(sizes) for worker in exchange.workers))
        found.append(exchange.run("int4")[1])
    lengths = torch.stack(wanted).norm(dim=0) / torch.stack(found).norm(dim=0)
    assert lengths.mean() == pytest.approx(1, abs=0.025)  # Plain rounding gives 0.86 at the largest spread.


@pytest.mark.parametrize(("codec", "most"), [("fp32", 0.02), ("int8", 0.1)])
def test_a_more_precise_codec_delivers_the_rounding_errors_that_are_left(codec, most):
    torch.manual_seed(0)
    exchange = Exchange()
    missing = exchange.draw()[1] - exchange.run("int4")[1]
    wanted = exchange.draw()[1] + missing
    assert (exchange.run(codec)[1] - wanted).norm() < most * missing.norm()


@pytest.mark.parametrize("codec", INTEGER_BITS)
def test_the_operations_for_a_gpu_give_the_same_gradients(codec, monkeypatch):
    def results():
        torch.manual_seed(0)
        exchange = Exchange()
        for _ in range(3):
            exchange.draw()
            exchange.workers[0].parameters[1].grad = None
            found = exchange.run(codec)
        return found

    expected = results()
    monkeypatch.setattr(torch.Tensor, "is_cpu", False)
    assert error(results(), expected) < 0.01  # Its residuals round ties differently.


@pytest.mark.parametrize("codec", GRADIENT_CODECS)
@pytest.mark.parametrize("value", [float("inf"), float("-inf"), float("nan")])
def test_an_overflow_reaches_all_workers_and_no_later_step(codec, value):
    exchange = Exchange()
    exchange.draw()
    exchange.workers[1].parameters[1].grad[7, 7] = value
    assert not exchange.run(codec)[1].isfinite().all()
    exchange.draw()
    assert all(gradient.isfinite().all() for gradient in exchange.run(codec))


def test_a_gradient_is_absent_only_if_all_workers_lack_it():
    exchange = Exchange()
    exchange.draw()
    first, second = (worker.parameters for worker in exchange.workers)
    first[0].grad = first[1].grad = second[0].grad = None
    wanted = second[1].grad.clone()
    found = exchange.run("fp32")
    assert found[0] is None
    assert torch.equal(found[1], wanted)


def test_a_sparse_gradient_lists_the_rows_of_all_workers():
    exchange = Exchange()
    for worker, rows in zip(exchange.workers, ([3, 3, 9], [9, 39]), strict=True):
        nn.functional.embedding(torch.tensor(rows), worker.parameters[1], sparse=True).sum().backward()
    found = exchange.run("fp32")[1].coalesce()
    assert found.indices().tolist() == [[3, 9, 39]]
    assert found.values()[:, 0].tolist() == [2, 2, 1]


def test_a_gradient_has_its_parameters_dtype_and_strides():
    exchange = Exchange(dtype=torch.bfloat16)
    for worker in exchange.workers:
        worker.parameters[3].data = worker.parameters[3].data.to(memory_format=torch.channels_last)
    wanted = exchange.draw()
    found = exchange.run("fp32")
    assert found[3].is_contiguous(memory_format=torch.channels_last)
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)


@pytest.mark.parametrize(("codec", "most"), [("int8", 0.03), ("int4", 0.4)])
def test_integers_reach_gradients_in_bfloat16(codec, most):
    torch.manual_seed(0)
    exchange = Exchange(dtype=torch.bfloat16)
    wanted = exchange.draw()
    assert error(exchange.run(codec), wanted) < most


def test_a_payload_of_another_size_is_refused():
    with pytest.raises(UnusablePayload, match="256 bytes of fp32 are not a gradient of 128 elements"):
        add_gradients([("fp32", memoryview(bytes(256)))], 128, None)


def test_encoding_a_fragment_of_one_gradient_with_a_factor_leaves_that_gradient_as_it_is():
    parameter = nn.Parameter(torch.zeros(8, 8))
    parameter.grad = torch.ones(8, 8)
    payload = Gradients([parameter]).encode(0, "fp32", 0.5)
    assert payload.cast("f").tolist() == [0.5] * 64
    assert parameter.grad.eq(1).all()
