"""A worker that takes over in the third of four epochs ends as the script does alone, wherever it keeps its state."""

import copy
import os
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import anabranch
from anabranch.engines.remedies import Suspects
from anabranch.errors import UsageError
from tests.support.canaries import found_in
from tests.support.training.scripted_run import LeftError, parts, train

SCORES = [5, 1, 7, 8]


def epochs(**options):
    model, optimizer, loader = parts()
    job = anabranch.share(model, optimizer, loader, epochs=4, **options)
    return Epochs(job, lambda: [train(model, optimizer, batch) for batch in job.batches()])


class Epochs:
    def __init__(self, job, train):
        self.job, self.train = job, train


def joined(scripted, script, first=(), second=(), then="killed"):
    """Return the joiner's result, and everything that the first worker has sent."""
    run = scripted(range(9), then=then)
    with suppress(LeftError):
        script(*first)
    scripted(range(9, 16), run.facts)
    return script(*second), b"".join(key.encode() + value for key, value in run.facts.values.items())


def in_a_generator():
    def training():
        loop, best = epochs(), 99
        for epoch in loop.job.epochs():
            loop.train()
            yield (best := min(best, SCORES[epoch])), SCORES[epoch]

    worst = 0
    for best, score in training():  # noqa: B007
        worst = max(worst, -score + 9)
    return best, worst


class Slotted:
    __slots__ = ("best",)


class Derived(Slotted):
    __slots__ = ("other",)


def in_slots():
    loop, tracker = epochs(), Derived()
    tracker.best = 99
    for epoch in loop.job.epochs():
        loop.train()
        tracker.best = min(tracker.best, SCORES[epoch])
    return tracker.best


def in_deques():
    loop, recent, history = epochs(), deque([0, 0, 0], 3), deque()
    for epoch in loop.job.epochs():
        loop.train()
        recent.append(SCORES[epoch]), history.append(SCORES[epoch])
    return recent, recent.maxlen, history


def in_a_small_tensor():
    loop, total, count = epochs(), torch.zeros((), dtype=torch.bfloat16), torch.tensor(0, dtype=torch.int32)
    for epoch in loop.job.epochs():
        loop.train()
        if epoch < 2:
            total, count = total + SCORES[epoch], count + 1
    return total.item(), total.dtype, count.item(), count.dtype


def in_words():
    loop, phase, name, scores = epochs(), "warm", "", {}
    for epoch in loop.job.epochs():
        loop.train()
        if epoch == 0:
            phase = "cool"
        if epoch == 1:
            name, scores[f"top{epoch}"] = f"stage{epoch}", SCORES[epoch]
    return phase, name, scores


class Tracker:
    """Its state is where no search would look."""

    def __init__(self):
        self.__state = {"best": torch.full((300,), 99.0), "seen": set(), "last": None, "text": ""}

    def update(self, epoch):
        state = self.__state
        state["best"] = state["best"].clamp(max=SCORES[epoch])
        state["seen"].add((epoch, "a b"))
        if epoch == 1:
            state |= {"last": deque([np.arange(2, dtype=np.int8)], 2), "text": "the best so far"}

    def state_dict(self):
        return dict(self.__state)

    def load_state_dict(self, state):
        self.__state = state


def in_a_stateful_object(declare):
    loop = epochs(state=declare(tracker := Tracker()))
    for epoch in loop.job.epochs():
        loop.train()
        tracker.update(epoch)
    return repr(tracker.state_dict() | {"seen": sorted(tracker.state_dict()["seen"])})


@pytest.mark.slow
@pytest.mark.parametrize("script", [in_a_generator, in_slots, in_deques, in_a_small_tensor, in_words])
def test_a_joiner_ends_with_the_values_of_the_script_alone(scripted, script):
    assert script() == joined(scripted, script)[0]


@pytest.mark.parametrize("declare", [lambda one: one, lambda one: [one], lambda one: {"tracker": one, "n": 1}])
def test_a_declared_object_is_restored_with_its_types(scripted, declare):
    assert in_a_stateful_object(declare) == joined(scripted, in_a_stateful_object, [declare], [declare])[0]


class Stopper:
    best, weights = 99, None

    def state_dict(self):
        return {"best": self.best, "weights": self.weights}

    def load_state_dict(self, state):
        self.best, self.weights = state["best"], state["weights"]


@pytest.mark.parametrize("is_stateful", [True, False])
def test_the_weights_in_a_declared_object_are_handed_over_beside_its_record(scripted, is_stateful):
    def script():
        model = torch.nn.Linear(1, 40_000)
        optimizer, stopper = torch.optim.SGD(model.parameters(), 1.0), Stopper()
        if not is_stateful:
            stopper = SimpleNamespace(best=99, weights=copy.deepcopy(model.state_dict()))
        torch.nn.init.zeros_(model.bias)
        job = anabranch.share(model, optimizer, DataLoader([torch.ones(1)] * 4), epochs=4, state={"stopper": stopper})
        for epoch in job.epochs():
            for batch in job.batches():
                train(model, optimizer, batch)
            if SCORES[epoch] < stopper.best:
                stopper.best, stopper.weights = SCORES[epoch], copy.deepcopy(model.state_dict())
        return stopper.best, stopper.weights["bias"][0].item()

    assert script() == joined(scripted, script, then="preempted")[0] == (1, -8)


@pytest.mark.parametrize(("state", "problem"), [(3, "has no state_dict"), ([parts()[1]], "is an optimizer")])
def test_state_that_cannot_be_passed_on_is_refused_at_the_start(scripted, state, problem):
    scripted(range(16))
    with pytest.raises(UsageError, match=problem):
        epochs(state=state)


def test_only_a_literal_is_referred_to_and_no_text_is_sent(scripted, capsys):
    _, sent = joined(scripted, in_words)
    assert not found_in(sent, {"literal": "cool", "word": f"stage{1}", "key": f"top{1}"})
    assert capsys.readouterr().err.count("passes through epoch") == 1, "only the second has a computed word"


def test_a_site_sends_none_of_its_numbers_and_still_ends_as_alone(scripted, monkeypatch):
    def script():
        loop, best = epochs(), 99.0
        for epoch in loop.job.epochs():
            loop.train()
            best = min(best, SCORES[epoch] + 0.123456)
        return best

    monkeypatch.setattr(
        "anabranch.frontends.share_loop.share_setup.with_launch_options", lambda **_: {"own_data": True}
    )
    best, sent = joined(scripted, script)
    assert (best, found_in(sent, {"best": best})) == (1.123456, set())


@pytest.mark.parametrize("uptime_s", [153.28, 600, 7 * 86_400])
def test_no_value_depends_on_the_machines_uptime(scripted, monkeypatch, uptime_s):
    def script():
        loop, best, saved_at = epochs(), 999.0, None
        for epoch in loop.job.epochs():
            loop.train()
            if epoch == 1:
                best, saved_at = 153.271234567, time.monotonic()
        return best, saved_at

    monkeypatch.setattr(time, "monotonic", lambda: uptime_s + 1e-7)
    assert joined(scripted, script)[0] == (153.271234567, None)


def test_a_joiner_does_itself_what_a_flag_guards(scripted, tmp_path):
    def script(folder):
        loop, has_folder = epochs(), False
        for epoch in loop.job.epochs():
            loop.train()
            if not has_folder:
                folder.mkdir()
                has_folder = True
            (folder / f"{epoch}.csv").touch()

    joined(scripted, script, [tmp_path / "a"], [tmp_path / "b"])
    assert (tmp_path / "b/3.csv").exists()


@pytest.mark.parametrize("last_saved", [1, 3])
def test_a_joiner_loads_unrelated_files_as_it_does_alone(scripted, tmp_path, last_saved):
    def script(folder):
        loop = epochs()
        folder.mkdir()
        for epoch in loop.job.epochs():
            loop.train()
            if epoch <= last_saved:
                torch.save(epoch, folder / "model.pt")
        with pytest.raises(FileNotFoundError):
            torch.load(folder / "features.pt")
        return torch.load(tmp_path / "baseline" / "model.pt")

    (tmp_path / "baseline").mkdir()
    torch.save("unrelated", tmp_path / "baseline" / "model.pt")
    assert joined(scripted, script, [tmp_path / str(1)], [tmp_path / str(2)])[0] == "unrelated"


def test_one_worker_is_the_writer_at_each_point(scripted):
    def script():
        loop = epochs()
        for epoch in loop.job.epochs():
            loop.train()
            os.environ["WRITTEN"] += str(epoch) * loop.job.is_writer
        return loop.job.is_writer

    def written_by(name, turns, facts=None):
        run = scripted(turns, facts)
        run.name = name
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("WRITTEN", "")
            return script(), os.environ["WRITTEN"], run.facts

    *first, facts = written_by("a", range(16))
    assert first == [True, "0123"]
    assert written_by("b", range(16), facts)[:2] == (False, "")
    assert written_by("c", [], facts)[:2] == (True, "3"), "it gets a finished job, and may be the only script"


def test_two_loops_that_collide_in_a_folder_are_told_about_the_writer():
    assert "job.is_writer" in Suspects(shares_folder=True).remedy(FileNotFoundError(Path("partial.pt")))
    assert not Suspects().remedy(FileNotFoundError())
