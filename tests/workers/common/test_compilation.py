"""These run with the newest torch, and in `make test-oldest` with the oldest."""

from contextlib import ExitStack

import torch

from anabranch.frontends.unchanged_loop.membership.pauses import writing_weights
from anabranch.workers.common.compilation import without_compilation


def test_a_compiled_function_runs_as_it_is_written_and_is_compiled_afterwards():
    compiled_calls = []

    def backend(graph, _inputs):
        return lambda *inputs: compiled_calls.append(1) or graph(*inputs)

    double = torch.compile(lambda values: values * 2, backend=backend)
    for expected in range(2):
        with without_compilation():
            assert double(torch.ones(1)) == 2
        assert len(compiled_calls) == expected
        double(torch.ones(1))
        assert len(compiled_calls) == expected + 1


def test_compilation_returns_when_the_last_of_two_overlapping_contexts_ends():
    graphs = []
    triple = torch.compile(lambda values: values * 3, backend=lambda graph, _: graphs.append(graph) or graph)
    first, second = ExitStack(), ExitStack()
    first.enter_context(without_compilation())
    second.enter_context(without_compilation())
    for context, expected in ((first, 0), (second, 1)):
        context.close()
        triple(torch.ones(1))
        assert len(graphs) == expected


def test_weights_can_be_replaced_while_the_script_holds_a_graph():
    weights = [torch.nn.Parameter(torch.ones(1)) for _ in range(2)]
    loss = weights[0] * weights[1]
    with writing_weights(iter(weights)), torch.no_grad():
        for weight in weights:
            weight.fill_(3)
    loss.backward()
    assert weights[0].grad == 3
