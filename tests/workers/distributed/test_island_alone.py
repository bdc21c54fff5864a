"""What one rank of an island does, by what the others tell it. `test_island.py` has real ones."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from anabranch.errors import IslandBroken, MemberRefused, UsageError
from anabranch.workers.distributed import island as island_module
from anabranch.workers.distributed.island import Island, _Introduction, _Others
from tests.support.training.optimizers import Hidden
from tests.support.training.sessions import tiny


class Told:
    """The ranks as this one sees them: what the others add to the next sums, and what rank 0 says next."""

    size, first, group = 2, 0, None
    meanwhile = nullcontext

    def __init__(self, rank):
        self.rank, self.given, self.others, self.says, self.meets = rank, [], [], [], True

    def sum(self, values):
        self.given.append(values)
        others = self.others.pop(0) if self.others else [0.0] * len(values)
        return [mine + theirs for mine, theirs in zip(values, others, strict=True)]

    def broadcast_object(self, value):
        return value if self.rank == 0 else self.says.pop(0)

    def broadcast(self, tensor, first, group):
        if self.rank != first:
            tensor.copy_(torch.as_tensor(self.says.pop(0)))

    def together(self, collective):
        collective()

    def from_rank_0(self, work):
        return work() if self.rank == 0 else self.says.pop(0)

    def meet(self, within_s):
        self.given.append(within_s)
        return self.meets


@pytest.fixture
def island(nobody, monkeypatch):
    """One rank's, which has joined with a fragment for each layer. Rank 0's session writes down what it is told."""

    def made(rank, model=None, optimizer=None):
        ranks, told = Told(rank), []
        monkeypatch.setattr(island_module, "Ranks", lambda group: ranks)
        monkeypatch.setattr(island_module, "dist", SimpleNamespace(broadcast=ranks.broadcast))
        its = Island(nobody, model or tiny(), optimizer, group=object())
        named = list(its._model.named_parameters())
        its._parts, its._buffers = [named[:2], named[2:]], [[], []]
        if rank == 0:
            calls = {name: partial(call, told, name) for name in ("step", "skip", "log", "hurry", "abandon", "close")}
            figures = {"stopped": None, "paused": False, "tokens": 77, "wants_loss": True}
            its._leader = SimpleNamespace(**calls, **figures)
        return its, ranks, told

    def call(told, name, *values, **options):
        told.append((name, *values, *options.values()))
        return True

    return made


def test_rank_0_steps_for_all_with_the_loss_of_those_who_know_one(island):
    its, ranks, told = island(0)
    ranks.others = [[24, 24, 72.0, 0, 0], [24, 24, 72.0, 0, 0], [24, 0, 0.0, 0, 0]]
    for loss in (1.0, None, None):
        its.step(8, loss)
    assert told == [("step", 32, 2.5), ("step", 32, 3.0), ("step", 32, None)]
    assert its.tokens == 77


def test_another_rank_has_what_rank_0_knows_and_adopts_what_it_adopted(island):
    """It reads its loss, which waits for its GPU, only when rank 0 wants it."""
    model = tiny()
    before = [parameter.detach().clone() for parameter in model.parameters()]
    its, ranks, _ = island(1, model)
    ranks.says = [
        [0, 0, 1, 55, 0, 0, 0, 1],
        torch.arange(9.0),  # paused, 55 tokens, no loss is wanted; the second fragment
        [0, 1, 0, 60, 1, 0, 0, 0],
        "the run is over",
    ]
    its.step(8, 2.0)
    assert (its.paused, its.tokens, its.stopped) == (True, 55, None)
    for parameter, expected in zip(
        model.parameters(), [*before[:2], torch.arange(8.0)[None], torch.tensor([8.0])], strict=True
    ):
        assert torch.equal(parameter, expected)
    its.step(8, 2.0)
    assert (its.paused, its.tokens, its.stopped) == (False, 60, "the run is over")
    assert ranks.given == [[8, 8, 16.0, 0.0, 0.0], [8, 0, 0.0, 0.0, 0.0]]


def test_averages_that_are_not_finite_are_forgotten_on_the_other_ranks_too(island):
    model = tiny()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for parameter in model.parameters():
        optimizer.state[parameter] = {"momentum_buffer": torch.full_like(parameter, torch.nan)}
    its, ranks, _ = island(1, model, optimizer)
    for recovered in (0, 1):
        assert all(buffers["momentum_buffer"].isnan().all() for buffers in optimizer.state.values())
        ranks.says = [[0, 0, 0, 0, 1, recovered, 0, 0]]
        its.skip()
    assert not any(value.isnan().any() for state in optimizer.state.values() for value in state.values())


def test_what_only_rank_0_can_do_is_nothing_on_the_others(island):
    leading, _, told = island(0)
    leading.log({"accuracy": 0.5})
    leading.hurry()
    assert leading.abandon("too long", 3.0)
    assert told == [("log", {"accuracy": 0.5}), ("hurry",), ("abandon", "too long", 3.0)]
    other, _, _ = island(1)
    other.log({"accuracy": 0.5})
    other.hurry()
    other.close(final_s=0)
    assert not other.abandon("too long", 3.0)
    with pytest.raises(UsageError, match="only rank 0 of an island knows the fragments' versions"):
        other.versions()


def test_an_island_has_a_name_and_warms_up_once_it_has_joined(island):
    its, _, _ = island(1)
    for figure in ("name", "warmth"):
        with pytest.raises(MemberRefused, match="the island has not joined"):
            getattr(its, figure)
    its._introduced = _Introduction("many", [], cold=True, took_over=False)
    its._steps = 4
    assert (its.name, its.warmth) == ("many", 0.25)
    its._introduced = _Introduction("many", [], cold=False, took_over=False)
    assert its.warmth == 1.0


def test_ranks_that_cannot_train_together_are_told_why(island):
    its, ranks, _ = island(1)
    mine = [("0.weight", (8, 4)), ("0.bias", (8,)), ("2.weight", (1, 8)), ("2.bias", (1,))]
    for theirs, odd in (
        ([("0.weight", (9, 4)), *mine[1:]], r"\('0.weight', \(8, 4\)\) here, \('0.weight', \(9, 4\)\) on rank 0"),
        (mine[:3], "4 tensors here, 3 on rank 0"),
    ):
        ranks.says = [theirs]
        with pytest.raises(IslandBroken, match=f"^the ranks of this island have different models: {odd}$"):
            its._compare_models()
    ranks.says = [mine]
    its._compare_models()
    ranks.others = [[1.0]]
    with pytest.raises(IslandBroken, match="another rank of this island has an unsupported optimizer"):
        its._find_copies()
    model = tiny()
    its, ranks, _ = island(1, model, Hidden(model.parameters()))
    with pytest.raises(UsageError, match="Hidden keeps a second copy"):
        its._find_copies()
    assert ranks.given == [[1.0]], "the others are told first"


@pytest.mark.parametrize("meets", [True, False])
def test_a_sharded_model_leaves_with_its_last_work_if_all_ranks_are_there(island, monkeypatch, caplog, meets):
    monkeypatch.setattr(island_module, "time", SimpleNamespace(monotonic=iter((100.0, 101.5)).__next__))
    its, ranks, told = island(0)
    released = []
    its._others.sharded = object()
    its._others.state = SimpleNamespace(release=lambda: released.append(True))
    ranks.meets = meets
    its.close("enough", drain_s=10.0)
    assert ranks.given == [5.0], "they have half of the time to come"
    assert told == [("close", "enough", 8.5, 0.0) if meets else ("close", "enough", 10.0, False, 0.0)]
    assert released == [True] * meets
    said = "leaving without last contributions: not all ranks of this island closed their session"
    assert caplog.messages == [said] * (not meets)


def test_what_all_ranks_have_done_together_is_told_to_none(island):
    """Of a sharded model each adopts, forgets and takes over its own share."""
    for sharded in (
        None,
        SimpleNamespace(over=lambda own, layout: (own, layout), forget=lambda hold: ["all", *hold]),
    ):
        others = _Others()
        others.sharded, others.state = sharded, sharded
        others.adopted([3, 1])
        others.recovered()
        others.took_over()
        found = (
            others.has_shares,
            others.store("own", "layout"),
            others.state_store("state"),
            others.agree([True]),
            others.take_adopted(),
            others.take_adopted(),
            others.take_recovered(),
            others.take_recovered(),
            others.begin(),
        )
        if sharded is None:
            assert found == (False, "own", "state", [True], [1, 3], [], True, False, True)
        else:
            assert found == (True, ("own", "layout"), sharded, ["all", True], [1, 3], [], False, False, False)
