"""An optimizer's state on its way to another worker: everything that matters arrives, and nothing bad is loaded."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load, save

from anabranch.errors import StateUnusable
from anabranch.workers.member.versions.warm_start import StateFragment
from anabranch.workers.model.attached_states import AttachedStates
from anabranch.workers.model.optimizer_state import (
    ABOUT,
    ATTACHED,
    OptimizerState,
    StateShard,
    copy_state,
    exchange,
    reset_non_finite,
)
from anabranch.workers.model.optimizer_state import pack as pack_shares
from anabranch.workers.muon import Muon
from tests.support.training.optimizers import load_state, pack

Make = Callable[[list[torch.nn.Parameter]], torch.optim.Optimizer]

KINDS: dict[str, Make] = {
    "AdamW": lambda p: torch.optim.AdamW(p, lr=0.1),
    "AdamW amsgrad": lambda p: torch.optim.AdamW(p, lr=0.1, amsgrad=True),
    "SGD with momentum": lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9),
    "Adafactor": lambda p: torch.optim.Adafactor(p, lr=0.1),
    "RMSprop": lambda p: torch.optim.RMSprop(p, lr=0.1, momentum=0.5, centered=True),
    "Muon": lambda p: Muon(muon_groups(p), lr=0.1),
}


def muon_groups(parameters: list[torch.nn.Parameter]) -> list[dict[str, object]]:
    """The first weight is a hidden matrix, the last one a head."""
    return [{"params": parameters[:1], "matrices": True}, {"params": parameters[1:], "matrices": False}]


def tiny() -> torch.nn.Sequential:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))
    model[0].bias.requires_grad_(False)
    return model


def made(kind: str = "AdamW") -> tuple[torch.nn.Sequential, torch.optim.Optimizer]:
    model = tiny()
    return model, KINDS[kind]([p for p in model.parameters() if p.requires_grad])


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: int = 3, seed: int = 0) -> None:
    generator = torch.Generator().manual_seed(seed)
    for _ in range(steps):
        model(torch.randn(8, 4, generator=generator)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def warmed(kind: str = "AdamW") -> tuple[torch.nn.Sequential, torch.optim.Optimizer]:
    model, optimizer = made(kind)
    train(model, optimizer)
    return model, optimizer


@pytest.mark.parametrize("kind", KINDS)
def test_with_a_peers_state_the_next_steps_are_the_peers(kind: str) -> None:
    giver, its = warmed(kind)
    taker, ours = made(kind)
    taker.load_state_dict(giver.state_dict())
    assert load_state(taker, ours, pack(copy_state(giver, its))) == 3
    for model, optimizer in ((giver, its), (taker, ours)):
        train(model, optimizer, seed=1)
    for one, other in zip(giver.parameters(), taker.parameters(), strict=True):
        assert torch.equal(one, other)


def test_it_travels_in_a_part_for_each_fragment() -> None:
    giver, its = warmed()
    fragments, keys = [["2.weight"], ["0.weight", "2.bias"]], ("exp_avg", "exp_avg_sq", "step")
    parts = list(OptimizerState(giver, its, fragments).parts())
    assert [set(load(bytes(part))) for part in parts] == [
        {ABOUT, ATTACHED, *(f"{name}/{key}" for name in names for key in keys)} for names in fragments
    ]
    taker, ours = made()
    assert load_state(taker, ours, *parts) == 3
    for one, other in zip(giver.parameters(), taker.parameters(), strict=True):
        assert all(torch.equal(value, ours.state[other][key]) for key, value in its.state.get(one, {}).items())


def test_the_copy_does_not_change_with_the_original() -> None:
    model, optimizer = warmed()
    before = bytes(pack(state := copy_state(model, optimizer)))
    train(model, optimizer)
    assert bytes(pack(state)) == before


def test_settings_of_parameter_groups_stay_ours() -> None:
    giver, its = warmed()
    taker, ours = made()
    ours.param_groups[0]["lr"] = 0.5
    load_state(taker, ours, pack(copy_state(giver, its)))
    assert ours.param_groups[0]["lr"] == 0.5


def test_parameters_may_be_grouped_and_ordered_otherwise() -> None:
    giver, its = warmed()
    taker = tiny()
    free = [p for p in taker.parameters() if p.requires_grad]
    ours = torch.optim.AdamW([{"params": free[:0:-1]}, {"params": free[:1]}], lr=0.1)
    load_state(taker, ours, pack(copy_state(giver, its)))
    for (name, one), (_, other) in zip(giver.named_parameters(), taker.named_parameters(), strict=True):
        if one.requires_grad:
            assert torch.equal(its.state[one]["exp_avg"], ours.state[other]["exp_avg"]), name


class Wrapped(torch.optim.SGD):
    """As `accelerate` wraps optimizers."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        super().__init__([torch.nn.Parameter(torch.zeros(1))], lr=0.1)
        self.optimizer = inner


def test_a_wrapped_optimizer_is_looked_into() -> None:
    giver, its = warmed()
    taker, ours = made()
    assert load_state(taker, Wrapped(ours), pack(copy_state(giver, Wrapped(its)))) == 3
    assert len(ours.state) == 3


def test_several_optimizers_travel_with_their_attached_states() -> None:
    def two_optimizers(steps):
        model, _ = made()
        optimizers = [torch.optim.Adam(model[0].parameters()), torch.optim.SGD(model[2].parameters(), momentum=0.9)]
        scaler = torch.amp.GradScaler("cpu", growth_interval=1)
        for _ in range(steps):
            scaler.scale(sum(parameter.square().sum() for parameter in model.parameters())).backward()
            for optimizer in optimizers:
                scaler.step(optimizer)
            scaler.update()
        return model, optimizers, scaler, AttachedStates()

    giver, its, its_scaler, given = two_optimizers(3)
    given.attach("scaler", its_scaler)
    [part] = OptimizerState(giver, its, [[name for name, _ in giver.named_parameters()]], attached=given).parts()
    taker, ours, our_scaler, taken = two_optimizers(0)
    group = ours[0].param_groups[0]
    OptimizerState(taker, ours, [], attached=taken).take(StateFragment(part, first=True, last=True))
    taken.attach("scaler", our_scaler)
    for one, other in zip(its, ours, strict=True):
        torch.testing.assert_close(other.state_dict()["state"], one.state_dict()["state"], rtol=0, atol=0)
    assert our_scaler.get_scale() == its_scaler.get_scale() == 2**19
    assert ours[0].param_groups[0] is group


def test_without_state_there_is_nothing_to_give() -> None:
    model, optimizer = made()
    with pytest.raises(StateUnusable, match="AdamW keeps no state"):
        copy_state(model, optimizer)
    with pytest.raises(StateUnusable, match="was not given its optimizer"):
        copy_state(model, None)


def test_state_made_before_the_first_gradient_is_no_state() -> None:
    """Adagrad does that; a parameter that never had a gradient is no reason to refuse the others."""
    giver, taker = tiny(), tiny()
    its, ours = (torch.optim.Adagrad(model.parameters(), lr=0.1) for model in (giver, taker))
    giver[2].bias.requires_grad_(False)
    train(giver, its)
    giver[2].bias.requires_grad_(True)
    assert load_state(taker, ours, pack(copy_state(giver, its))) == 2
    for one, other in zip(giver.parameters(), taker.parameters(), strict=True):
        assert torch.equal(ours.state[other]["sum"], its.state[one]["sum"])


class Counting(torch.optim.Optimizer):
    """Keeps a plain number, as some optimizers do."""

    def __init__(self, params: list[torch.nn.Parameter], lr: float = 0.1) -> None:
        super().__init__(params, {"lr": lr})

    def step(self, closure: object = None) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    state = self.state[parameter]
                    state["step"] = state.get("step", 0) + 1
                    state["mean"] = state.get("mean", 0.0) * 0.9 + float(parameter.grad.mean()) * 0.1


def test_plain_numbers_stay_plain_numbers() -> None:
    giver, taker = tiny(), tiny()
    its, ours = (Counting([p for p in model.parameters() if p.requires_grad]) for model in (giver, taker))
    train(giver, its)
    load_state(taker, ours, pack(copy_state(giver, its)))
    for one, other in zip(giver.parameters(), taker.parameters(), strict=True):
        assert its.state[one] == ours.state[other]
    assert {type(state["step"]) for state in ours.state.values() if state} == {int}


class Odd(Counting):
    """Keeps something that is no number."""

    kept = None

    def step(self, closure=None):
        super().step()
        for state in self.state.values():
            state["odd"] = self.kept


def test_none_is_kept_and_what_cannot_travel_is_named(monkeypatch):
    giver, taker = tiny(), tiny()
    its, ours = (Odd([p for p in model.parameters() if p.requires_grad]) for model in (giver, taker))
    train(giver, its)
    assert load_state(taker, ours, pack(copy_state(giver, its))) == 3
    assert [its.state[p] for p in giver.parameters()] == [ours.state[p] for p in taker.parameters()]
    monkeypatch.setattr(Odd, "kept", "text")
    train(giver, its)
    with pytest.raises(StateUnusable, match=r"\.Odd keeps a str as 'odd' of '0\.weight'$"):
        copy_state(giver, its)


def test_shares_of_several_processes_become_the_whole():
    whole, step = torch.arange(12, dtype=torch.float64).reshape(4, 3), torch.tensor(7.0)

    def share(start, stop):
        part = StateShard(whole[start:stop], whole.shape, (slice(start, stop), slice(None)))
        return {"w/mean": part, "w/step": StateShard(step, step.shape, ())}

    packed = load(bytes(pack_shares([share(0, 3), share(3, 4)])))
    assert packed.keys() == {"w/mean", "w/step"}
    assert torch.equal(packed["w/mean"], whole)
    assert torch.equal(packed["w/step"], step)
    with pytest.raises(StateUnusable, match="not every process of this model keeps 'w/mean'"):
        pack_shares([share(0, 3), {}])


# --- what is refused, and then nothing has changed --------------------------------------------------------


def spoilt(name: str, change: Callable[[torch.Tensor], torch.Tensor]) -> memoryview:
    tensors = load(bytes(pack(copy_state(*warmed()))))
    tensors[name] = change(tensors[name]).contiguous()
    return memoryview(save(tensors))


def without(*names: str) -> memoryview:
    tensors = load(bytes(pack(copy_state(*warmed()))))
    return memoryview(save({path: tensor for path, tensor in tensors.items() if path not in names}))


def about(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)


MOMENT, SQUARE, STEP = "0.weight/exp_avg", "0.weight/exp_avg_sq", "0.weight/step"
ALL = [f"0.weight/{key}" for key in ("exp_avg", "exp_avg_sq", "step")]
SPOILT = {
    "a value that is not finite": (spoilt(MOMENT, lambda t: t * float("nan")), "not finite"),
    "a value that is too large for our type": (spoilt(MOMENT, lambda t: t.double() + 1e300), "not finite"),
    "a complex value": (spoilt(MOMENT, lambda t: t.to(torch.complex64) * float("nan")), "cannot be used|not finite"),
    "an odd type": (spoilt(SQUARE, lambda t: t.to(torch.float8_e4m3fn).fill_(float("nan"))), "cannot be used|finite"),
    "a negative second moment": (spoilt(SQUARE, lambda t: -t - 1), "below zero"),
    "another shape": (spoilt(MOMENT, lambda t: t.repeat(2, 1)), "shape"),
    "no shape": (spoilt(MOMENT, lambda t: t.sum()), "shape"),
    "no steps": (spoilt(STEP, lambda t: t * 0), "not a valid step count"),
    "a missing average": (without(SQUARE), "the peer keeps exp_avg, step, not exp_avg, exp_avg_sq, step"),
    "too few parameters": (without(*ALL), "covers only 25% of the parameters"),
    "no description": (without(ABOUT), "cannot be used"),
    "a description that is none": (memoryview(save({ABOUT: about("[]")})), "the peer's optimizer is"),
    "a description of another type": (spoilt(ABOUT, lambda t: t.to(torch.bfloat16)), "cannot be used"),
    "no safetensors": (memoryview(b"nonsense" * 4), "cannot be used"),
    "nothing": (memoryview(b""), "cannot be used"),
    "another kind": (
        pack(copy_state(*warmed("SGD with momentum"))),
        "the peer's optimizer is .*SGD.*ours is .*AdamW",
    ),
    "other averages": (pack(copy_state(*warmed("AdamW amsgrad"))), "the peer keeps .*max_exp_avg_sq"),
}


@pytest.mark.parametrize("what", SPOILT)
def test_this_is_refused(what: str) -> None:
    data, words = SPOILT[what]
    model, optimizer = made()
    with pytest.raises(StateUnusable, match=words):
        load_state(model, optimizer, data)
    assert not optimizer.state
    train(model, optimizer)  # it still works
    assert all(bool(torch.isfinite(parameter).all()) for parameter in model.parameters())


def test_a_bad_part_spoils_those_before_it() -> None:
    giver, its = warmed()
    good, _ = OptimizerState(giver, its, [["0.weight", "2.weight"], ["2.bias"]]).parts()
    model, optimizer = made()
    with pytest.raises(StateUnusable, match="not a valid step count"):
        load_state(model, optimizer, good, spoilt("2.bias/step", lambda t: t * 0))
    assert not optimizer.state


def test_what_one_peer_did_not_finish_is_not_mixed_with_anothers() -> None:
    first, rest = OptimizerState(*warmed(), [["0.weight", "0.bias"], ["2.weight", "2.bias"]]).parts()
    state = OptimizerState(*made(), [])
    state.take(StateFragment(first, first=True, last=False))
    with pytest.raises(StateUnusable, match="covers only"):
        state.take(StateFragment(rest, first=True, last=True))


def test_a_state_of_our_own_is_not_replaced() -> None:
    with pytest.raises(StateUnusable, match="already has state"):
        load_state(*warmed(), pack(copy_state(*warmed())))


def test_steps_between_two_parts_are_kept() -> None:
    model, optimizer = made()
    state = OptimizerState(model, optimizer, [])
    part = pack(copy_state(*warmed()))
    assert state.take(StateFragment(part, first=True, last=False)) is None
    train(model, optimizer, steps=1)
    with pytest.raises(StateUnusable, match="already has state"):
        state.take(StateFragment(part, first=False, last=True))
    state.undo()
    assert {float(kept["step"]) for kept in optimizer.state.values()} == {1.0}


def test_what_was_taken_over_can_be_given_up_until_it_steps():
    """As the ranks of a sharded model do, if one of them could not."""
    model, optimizer = made()
    state, part = (
        OptimizerState(model, optimizer, []),
        StateFragment(pack(copy_state(*warmed())), first=True, last=True),
    )
    assert state.take(part) == 3
    state.undo()
    assert not optimizer.state
    train(model, optimizer)
    state.undo()
    assert len(optimizer.state) == 3, "there is nothing more to give up"


def test_an_optimizer_that_refuses_the_state_has_what_it_had(monkeypatch):
    model, optimizer = made()
    load_whole = optimizer.load_state_dict

    def fail(state):
        load_whole(state)
        raise RuntimeError("no room")

    monkeypatch.setattr(optimizer, "load_state_dict", fail)
    with pytest.raises(StateUnusable, match="the peer's state cannot be used: RuntimeError: no room"):
        load_state(model, optimizer, pack(copy_state(*warmed())))
    assert not optimizer.state


def unusable(*_):
    raise StateUnusable("odd")


@pytest.mark.parametrize(
    ("asked", "arrived", "wanted", "store", "told", "whole"),
    [
        (False, None, True, {}, [], False),
        (True, None, True, {"parts": lambda: "ours"}, [("give", "ours")], False),
        (True, None, True, {"parts": unusable}, [("give", "StateUnusable: odd")], False),
        (False, "part", False, {}, ["drop", "too late"], False),
        (False, "part", True, {"take": {"part": None}.get}, [("tried", None)], False),
        (False, "part", True, {"take": {"part": 3}.get}, [("tried", None)], True),
        (False, "part", True, {"take": unusable}, ["drop", ("tried", "odd")], False),
    ],
)
def test_at_a_step_boundary_states_change_hands(caplog, asked, arrived, wanted, store, told, whole):
    found = []
    warm = SimpleNamespace(
        wanted=asked,
        arrived=arrived,
        give=lambda mine: found.append(("give", mine)),
        tried=lambda reason: found.append(("tried", reason)),
        came_too_late=lambda: found.append("too late"),
    )
    ours = SimpleNamespace(drop=lambda: found.append("drop"), **store)
    with caplog.at_level(logging.INFO, logger="anabranch"):
        assert exchange(warm, ours, lambda function: function(), wanted=wanted) == whole
    assert (found, warm.wanted, warm.arrived) == (told, False, None)
    late = ["a peer's optimizer state came too late"] * (arrived is not None and not wanted)
    assert caplog.messages == (["warm start: a peer's optimizer state for 3 parameters"] if whole else late)


@pytest.mark.parametrize(
    ("name", "change", "words"),
    [
        ("0.weight/momentum_buffer", lambda t: t * float("nan"), "momentum_buffer of '0.weight' is not finite"),
        ("0.weight/momentum_buffer", lambda t: t[:2], r"has the shape \[2, 4\] instead of \[3, 4\]"),
        ("2.weight/exp_avg_sq", lambda t: -t - 1, "exp_avg_sq of '2.weight' is below zero"),
        ("2.bias/step", lambda t: t * 0, "step of '2.bias' is not a valid step count"),
    ],
)
def test_both_kinds_of_muons_state_are_checked(
    name: str, change: Callable[[torch.Tensor], torch.Tensor], words: str
) -> None:
    tensors = load(bytes(pack(copy_state(*warmed("Muon")))))
    tensors[name] = change(tensors[name]).contiguous()
    model, optimizer = made("Muon")
    with pytest.raises(StateUnusable, match=words):
        load_state(model, optimizer, memoryview(save(tensors)))
    assert not optimizer.state


def test_averages_of_what_was_never_trained_on_are_zero_and_no_error():
    """As those of words that have not come yet."""
    giver, its = warmed()
    its.state[giver[0].weight]["exp_avg_sq"][1] = 0.0
    taker, ours = made()
    assert load_state(taker, ours, pack(copy_state(giver, its))) == 3
    assert not ours.state[taker[0].weight]["exp_avg_sq"][1].any()


def test_a_momentum_may_be_below_zero_and_has_no_count_of_steps() -> None:
    giver, its = warmed("Muon")
    state = load(bytes(pack(copy_state(giver, its))))
    assert {name for name in state if name.startswith("0.weight")} == {"0.weight/momentum_buffer"}
    assert bool((state["0.weight/momentum_buffer"] < 0).any())


def test_a_muon_that_divides_the_model_otherwise_is_no_use() -> None:
    model = tiny()
    optimizer = Muon([p for p in model.parameters() if p.requires_grad], matrices=False)
    with pytest.raises(StateUnusable, match="the peer keeps momentum_buffer, not exp_avg, exp_avg_sq, step"):
        load_state(model, optimizer, pack(copy_state(*warmed("Muon"))))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_float32_averages_of_half_precision_arrive_as_they_are(dtype: torch.dtype) -> None:
    models = [tiny().to(dtype) for _ in range(2)]
    its, ours = (Muon(muon_groups([p for p in m.parameters() if p.requires_grad])) for m in models)
    for parameter in models[0].parameters():
        parameter.grad = torch.full_like(parameter, 1e-3) if parameter.requires_grad else None
    its.step()
    load_state(models[1], ours, pack(copy_state(models[0], its)))
    for one, other in zip(*(model.parameters() for model in models), strict=True):
        for key, value in its.state[one].items():
            assert torch.equal(ours.state[other][key], value), key
            assert ours.state[other][key].dtype == torch.float32


def test_groups_decide_what_is_kept() -> None:
    """amsgrad in a group and not in the defaults: nothing is loaded that the next step would miss."""
    model = tiny()
    free = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW([{"params": free, "amsgrad": True}], lr=0.1)
    with pytest.raises(StateUnusable, match="max_exp_avg_sq"):
        load_state(model, optimizer, pack(copy_state(*warmed())))
    load_state(model, optimizer, pack(copy_state(*warmed("AdamW amsgrad"))))
    train(model, optimizer)


# --- training that diverged -------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [*KINDS, "Adagrad"])
def test_what_is_not_finite_begins_anew_and_everything_else_stays(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(KINDS, "Adagrad", lambda p: torch.optim.Adagrad(p, lr=0.1))  # makes its state at once
    model, optimizer = warmed(kind)
    spoilt, well = [p for p in model.parameters() if p.requires_grad][:2]
    for value in optimizer.state[spoilt].values():
        if isinstance(value, torch.Tensor) and value.ndim:
            value.view(-1)[0] = torch.nan
    before = {key: copy.deepcopy(value) for key, value in optimizer.state[well].items()}
    if isinstance(optimizer, torch.optim.SGD):  # Its momentum may be finite and still huge.
        before["momentum_buffer"].zero_()
    assert reset_non_finite(optimizer, frozenset()) == 1
    assert all(torch.equal(torch.as_tensor(v), torch.as_tensor(before[k])) for k, v in optimizer.state[well].items())
    train(model, optimizer)
    assert all(parameter.isfinite().all() for parameter in model.parameters())
    assert reset_non_finite(optimizer, frozenset()) == 0


class Told(torch.optim.AdamW):
    """With an argument that is no setting of its groups, as SAM has one."""

    def __init__(self, parameters: list[torch.nn.Parameter], told: str) -> None:
        super().__init__(parameters, lr=0.01)


@pytest.mark.parametrize("make", [lambda p: Told(p, "something"), torch.optim.LBFGS])
def test_an_optimizer_that_cannot_be_made_anew_begins_with_zeros(make: Make) -> None:
    model = torch.nn.Linear(2, 1)
    optimizer, inputs = make([*model.parameters()]), torch.eye(2)

    def loss(scale: float = 1.0) -> torch.Tensor:
        optimizer.zero_grad()
        value = (scale * model(inputs)).square().mean()
        value.backward()
        return value

    optimizer.step(loss)
    before = copy.deepcopy(model.state_dict())
    optimizer.step(lambda: loss(torch.inf))
    model.load_state_dict(before)  # as a session does
    assert reset_non_finite(optimizer, frozenset()) > 0
    optimizer.step(loss)
    assert all(parameter.isfinite().all() for parameter in model.parameters())
    assert reset_non_finite(optimizer, frozenset()) == 0


def test_copies_of_the_parameters_are_not_forgotten() -> None:
    model, optimizer = warmed()
    first = next(iter(model.parameters()))
    optimizer.state[first]["exp_avg"].fill_(torch.nan)
    optimizer.state[first]["exp_avg_sq"].fill_(7.0)
    assert reset_non_finite(optimizer, frozenset({"exp_avg_sq"})) == 1
    assert optimizer.state[first]["exp_avg_sq"].eq(7.0).all()
    assert optimizer.state[first]["exp_avg"].eq(0.0).all()


def test_without_an_optimizer_there_is_nothing_to_forget() -> None:
    assert reset_non_finite(None, frozenset()) == 0


def test_non_finite_state_is_reset_in_place():
    parameter = torch.nn.Parameter(torch.ones(3))
    parameter.grad = torch.full((3,), torch.nan)
    optimizer = torch.optim.AdamW([parameter])
    optimizer.step()
    before = dict(optimizer.state[parameter])
    assert reset_non_finite(optimizer, frozenset()) == 1
    assert all(value is before[key] and value.isfinite().all() for key, value in optimizer.state[parameter].items())
