"""A model with a recurrent memory stays on one worker, and one that only keeps other tensors does not."""

from collections import Counter, deque
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch._dynamo.utils import counters as counters_of_dynamo
from torch.overrides import _get_current_function_mode
from torch.utils.data import DataLoader

from anabranch.engines.job_worker import memory_guard
from anabranch.engines.job_worker.memory_guard import FACT, MemoryGuard
from anabranch.errors import UsageError
from anabranch.identity.script import Script
from anabranch.trials.independence import LossTrial
from tests.support.training.loss_checks import first_refusal
from tests.support.training.scripted_run import Facts, ScriptedRun

SIZE = 4  # of the batch and of the features, so that no shape tells a memory from a statistic


@pytest.fixture(autouse=True)
def _nothing_compiled(monkeypatch):
    monkeypatch.setitem(counters_of_dynamo, "stats", Counter())


class Holder:
    def __init__(self, value):
        self.value = value


class SlottedHolder(Holder):
    __slots__ = ("value",)


class Model(nn.Module):
    """`body` gets the model, its batch and its activations, and returns the input of its last layer."""

    def __init__(self, body):
        super().__init__()
        self.body = body
        self.first = nn.Linear(SIZE, SIZE)
        self.norm = nn.BatchNorm1d(SIZE)
        self.rnn = nn.LSTM(SIZE, SIZE)
        self.last = nn.Linear(SIZE, SIZE)
        self.register_buffer("buffer", torch.zeros(SIZE, SIZE), persistent=False)
        self.kept = torch.ones(SIZE, SIZE)
        self.hidden = None
        self.past = deque([torch.zeros(SIZE, SIZE)] * 3, maxlen=3)
        self.first.cache = SimpleNamespace(layers={0: [torch.zeros(SIZE, SIZE)]})
        self.holder = Holder(SlottedHolder(torch.zeros(SIZE, SIZE)))
        self.register_buffer("vector", torch.zeros(SIZE))
        self.frozen = nn.Parameter(torch.zeros(SIZE, SIZE), requires_grad=False)
        self.calls = 0

    def forward(self, batch):
        self.calls += 1
        return self.last(self.body(self, batch, self.norm(self.first(batch)))).square().mean()


def attribute(model, batch, now):
    context, model.kept = model.kept, now.detach()
    return now + context


def lstm_state(model, batch, now):
    output, hidden = model.rnn(now[None], model.hidden)
    model.hidden = tuple(one.detach() for one in hidden)
    return output[0]


def detached_when_read(model, batch, now):
    model.kept = (now + model.kept.detach()).tanh()
    return model.kept


def buffer_in_place(model, batch, now):
    output = now + model.buffer.clone()
    model.buffer.copy_(now.detach())
    return output


def delayed_inputs(model, batch, now):
    output = now + model.past[0]
    model.past.append(batch.clone())
    return output


def nested_in_a_submodule(model, batch, now):
    layer = model.first.cache.layers[0]
    both = torch.cat([layer[0], now])
    with torch.no_grad():
        layer[0] = both[-SIZE:].clone()
    return both


def pooled(model, batch, now):
    output = now + model.kept
    model.kept = output.mean(1, keepdim=True).detach()
    return output


def leaky_with_resets(model, batch, now):
    model.kept[batch[:, 0] > 1] = 0
    output = 0.9 * model.kept + now
    model.kept = output.detach()
    return output


def after_a_warm_up(model, batch, now):
    return now if model.calls < 10 else attribute(model, batch, now)


def within_plain_objects(model, batch, now):
    output = now + model.holder.value.value
    model.holder.value.value = now.detach()
    return output


def vector_buffer(model, batch, now):
    output = now + model.vector
    model.vector = now[:, 0].detach()
    return output


MEMORIES = {
    within_plain_objects: "holder.value.value",
    vector_buffer: "vector",
    attribute: "kept",
    lstm_state: "hidden",
    detached_when_read: "kept",
    buffer_in_place: "buffer",
    delayed_inputs: "past",
    nested_in_a_submodule: r"first.cache.layers\[0\]",
    pooled: "kept",
    leaky_with_resets: "kept",
    after_a_warm_up: "kept",
}


def moving_average(model, batch, now):
    output = now - model.kept
    model.kept = (0.9 * model.kept + 0.1 * output.mean(0)).detach()
    return output


def codebook(model, batch, now):
    codes = nn.functional.one_hot(torch.cdist(now, model.buffer).argmin(1), SIZE).float()
    output = now + (codes @ model.buffer - now).detach()
    model.buffer.mul_(0.9).add_(codes.T @ now.detach(), alpha=0.1)
    return output


def class_centers(model, batch, now):
    labels = batch.argmax(1)
    output = now - model.kept[labels]
    model.kept.index_add_(0, labels, 0.1 * output.detach())
    return output


def counters(model, batch, now):
    model.kept[batch.argmax(1)] += 1
    return now / model.kept.clone()


def growing_cache(model, batch, now):
    output = now + model.kept[:SIZE]
    model.kept = torch.cat([model.kept, torch.ones_like(now)]).to(now)
    return output


def average_of_weights(model, batch, now):
    output = now + batch @ model.kept
    model.kept = model.kept.lerp(model.first.weight.detach(), 0.1)
    return output


def logs(model, batch, now):
    model.drift = torch.cosine_similarity(now, model.past[-1])
    model.past.append(now.detach())
    model.kept = torch.cat([model.kept, now.detach()])
    return now


def reset_first(model, batch, now):
    model.kept = model.kept.new_zeros(SIZE, SIZE)
    model.buffer.zero_()
    return buffer_in_place(model, batch, attribute(model, batch, now))


def scratch_buffer(model, batch, now):
    model.buffer[:2] = batch[:2]
    return now + model.buffer[:2].sum(0)


def prior_of_a_distribution(model, batch, now):
    output = torch.distributions.Normal(model.kept, 1.0).log_prob(now) + sum(torch.broadcast_tensors(model.kept, now))
    model.kept.data.lerp_(now.detach().mean(0), 0.1)
    model.kept = model.kept.clone()
    return output


def view_of_a_weight(model, batch, now):
    return now @ model.last.weight.T


def output_buffer(model, batch, now):
    return now + torch.mul(batch, 2, out=model.buffer)


def lazy_cache(model, batch, now):
    if model.hidden is None:
        model.hidden = torch.ones_like(now).tril()
    return now * model.hidden


def unchanged(model, batch, now):
    return now + model.kept


OTHERS = [
    moving_average,
    codebook,
    class_centers,
    counters,
    growing_cache,
    average_of_weights,
    logs,
    reset_first,
    scratch_buffer,
    prior_of_a_distribution,
    view_of_a_weight,
    output_buffer,
    lazy_cache,
    unchanged,
]


def train(model, *, is_second=True, company=True, steps=20, shuffle=False, holds=None, after_step=None):
    """Train as a worker whose colleague claims the job after the start. Returns the steps that were traced."""
    worker = ScriptedRun([], company=company)
    worker.script = Script(DataLoader(torch.randn(SIZE * steps, SIZE), SIZE, shuffle), steps, holds=holds or {})
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.5)
    traced = []
    with ExitStack() as stack:
        memory = MemoryGuard(worker, model, "b", stack)
        if is_second:
            worker.agree(FACT, "a")
        for step, batch in enumerate(worker.script.loader):
            memory.end_step()
            memory.begin_step([batch])
            if _get_current_function_mode() is not None:
                traced.append(step)
            model(batch).backward()
            optimizer.step()
            optimizer.zero_grad()
            if after_step is not None:
                after_step()
    assert _get_current_function_mode() is None
    return traced


@pytest.mark.parametrize("body", MEMORIES)
def test_a_second_worker_stops_and_names_the_memory(body):
    with pytest.raises(UsageError, match=f"recurrent state in `{MEMORIES[body]}`.*one machine only"):
        train(Model(body))
    assert _get_current_function_mode() is None


@pytest.mark.slow
@pytest.mark.parametrize("body", OTHERS)
def test_other_tensors_are_no_memory_and_cost_four_traced_steps(body):
    assert train(Model(body)) == [1, 2, 3, 4]


def outside_the_model(body):
    """Let `body` keep its tensors in a closure."""
    other = Model(body)
    return lambda _, batch, now: body(other, batch, now)


def through_data(model, batch, now):
    output = now + model.frozen
    model.frozen.data.copy_(now.detach())
    return output


@pytest.mark.parametrize("body", [attribute, buffer_in_place, pooled, through_data])
def test_a_memory_is_found_wherever_the_script_keeps_it(body):
    with pytest.raises(UsageError, match="recurrent state from one batch"):
        train(Model(outside_the_model(body)), steps=6)


@pytest.mark.parametrize("body", OTHERS)
def test_other_tensors_outside_the_model_are_no_memory(body):
    assert train(Model(outside_the_model(body)), steps=6) == [1, 2, 3, 4]


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("normalize", [nn.utils.weight_norm, nn.utils.spectral_norm])
def test_a_recomputed_weight_is_no_memory(normalize):
    model = Model(unchanged)
    normalize(model.last)
    assert train(model) == [1, 2, 3, 4]


@pytest.mark.parametrize("options", [{"is_second": False}, {"company": False}, {"shuffle": True}], ids=str)
def test_the_first_or_only_worker_continues_and_so_do_all_with_shuffled_batches(options):
    train(Model(attribute), **options)


def from_none(model, batch, now):
    context, model.hidden = model.hidden, now.detach()
    return now if context is None else now + context


def only_logs(model, batch, now):
    model.hidden = now.detach()
    return now


@pytest.mark.parametrize(("body", "stays_whole"), [(from_none, True), (lstm_state, True), (only_logs, False)])
def test_a_batch_stays_whole_although_its_memory_begins_with_any_size(body, stays_whole):
    model = Model(body)
    model.norm = nn.Identity()
    if body is not lstm_state:  # The trial of a model with an RNN is undone in another way.
        del model.rnn
    loader = DataLoader(torch.randn(16, SIZE), SIZE)
    reason = first_refusal(LossTrial(model, loader, model, {}, lambda _: 1, is_float32=True, may_leave_traces=True))
    assert reason == ("it carries a recurrent state in `hidden` to the next batch" if stays_whole else "")
    assert model.hidden is None


def test_the_override_turns_the_search_off(monkeypatch):
    monkeypatch.setenv("ANABRANCH_SKIP_GUARDS", "1")
    assert train(Model(attribute)) == []


def test_a_subclass_of_tensor_gets_only_the_scripts_calls():
    calls = set()

    class Counting(torch.Tensor):
        @classmethod
        def __torch_function__(cls, func, types, args=(), kwargs=None):
            calls.add(func)
            with torch._C.DisableTorchFunctionSubclass():
                return func(*args, **kwargs or {})

    assert train(Model(lambda model, batch, now: logs(model, batch, now + torch.sin(batch.as_subclass(Counting)))))
    assert calls == {torch.sin}


def test_a_late_worker_stops_before_its_first_step():
    facts = Facts()
    facts.propose(FACT, "a")
    worker = ScriptedRun([], facts)
    worker.script = Script(DataLoader(range(4)), 4)
    with pytest.raises(UsageError, match="recurrent state"), ExitStack() as stack:
        MemoryGuard(worker, Model(attribute), "b", stack)


def test_a_memory_that_a_trainer_stores_after_the_optimizers_step_is_found():
    trainer = SimpleNamespace(context=torch.zeros(SIZE, SIZE))
    outputs = []

    def body(model, batch, now):
        outputs.append(now)
        return now + trainer.context

    def store():
        trainer.context = outputs.pop().detach().clone()

    with pytest.raises(UsageError, match=r"`trainer\.context`"):
        train(Model(body), holds={"the trainer": trainer}, after_step=store)


def test_a_memory_is_found_if_the_examples_do_not_come_from_the_loader():
    table = torch.randn(SIZE, SIZE)
    with pytest.raises(UsageError, match="`kept`"):
        train(Model(lambda model, batch, now: attribute(model, batch, model.first(table[:SIZE] * 2))))


@pytest.mark.parametrize(("body", "traced"), [(attribute, [2]), (moving_average, [2, 3, 4]), (unchanged, [])])
def test_a_compiled_model_is_traced_only_with_cause_and_without_another_compilation(body, traced):
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph.forward

    torch.compiler.reset()
    model = Model(body)
    del model.rnn
    model.forward = torch.compile(lambda batch: body(model, batch, model.first(batch)).sum(), backend=backend)
    assert train(model, is_second=False) == traced
    assert len(graphs) == 1


def test_the_model_is_searched_in_ever_fewer_steps(monkeypatch):
    searches = []
    monkeypatch.setattr(memory_guard, "kept_tensors", lambda *_: searches.append(1) or {})
    train(Model(unchanged), steps=130)
    assert len(searches) == 18


@pytest.mark.parametrize("has_compiled", [False, True])
def test_the_state_of_an_rnn_is_found_in_a_variable_of_the_loop(has_compiled):
    counters_of_dynamo["stats"]["unique_graphs"] = int(has_compiled)
    state = None

    def body(model, batch, now):
        nonlocal state
        output, state = model.rnn(now[None], state)
        state = tuple(one.detach().clone() for one in state)
        return output[0]

    with pytest.raises(UsageError, match="recurrent state from one batch"):
        train(Model(body), steps=6)
