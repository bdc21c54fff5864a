"""What a shared loop sees when the job is ahead of its worker or behind it."""

import re
import sys
from contextlib import contextmanager, nullcontext, suppress
from itertools import islice

import pytest
import torch
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import DataLoader
from tqdm import tqdm

import anabranch
from tests.support.training.scripted_run import FINAL, parts, train
from tests.support.zygote import ROOT

WITH_FIXTURE = settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=25, deadline=None)


def rate(optimizer):
    return optimizer.param_groups[0]["lr"]


def progress(steps):
    """The job's step at each of a worker's turns. It never falls, and may stay or jump."""
    return st.lists(st.integers(0, steps - 1), max_size=2 * steps).map(sorted)


def by_epochs(watching=lambda *_: nullcontext()):
    """Returns the rate of each pass by its step, the state after each epoch, and the last saved weight."""
    model, optimizer, loader = parts()
    each_step = lr_scheduler.ExponentialLR(optimizer, 0.9)
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    passes, ends, state = [], [], {"evaluations": 0}
    job = anabranch.share(model, optimizer, loader, epochs=4, scheduler=[each_step, plateau], ema=[], state=state)
    for epoch in job.epochs():
        for batch in job.batches():
            passes.append((epoch, job.step, pytest.approx(rate(optimizer))))
            with watching(model, passes[-1]):
                train(model, optimizer, batch)
            each_step.step()
            saved = model.weight.item()
        assert passes[-1][0] == epoch
        plateau.step([3, 4, 2, 5][epoch])
        state["evaluations"] += 1
        ends.append((epoch, job.step, state["evaluations"]))
    return passes, ends, saved


@pytest.fixture(scope="module")
def alone():
    return by_epochs()


@pytest.mark.slow
@WITH_FIXTURE
@given(turns=progress(16), has_records=st.booleans())
@example(turns=[0, 0, 0, 1], has_records=False)  # Two rehearsals follow step 1, and see the rate of step 2.
def test_every_update_has_its_steps_rate_and_the_last_ends_with_the_final_model(alone, scripted, turns, has_records):
    @contextmanager
    def noting_updates(model, one_pass):
        before = model.weight.item()
        yield
        if model.weight.item() != before:
            updates.append(one_pass)

    first = scripted(range(16))
    assert by_epochs()[0][:-1] == [(epoch, step, rate.expected) for epoch, step, rate in alone[0][:-1]]
    run = scripted(turns, first.facts if has_records else {})
    updates = []
    passes, ends, saved = by_epochs(noting_updates)
    if turns:  # Otherwise the run may have stopped, and has no records.
        assert len(updates) >= len(turns)
        assert all((epoch, step, rate.expected) in alone[0] for epoch, step, rate in updates)
        assert ends == [end for end in alone[1] if end in ends or not has_records]
    assert (passes[-1][:2], ends[-1][:2], saved) == ((3, 15), (3, 16), FINAL)
    assert (len(run.counted), run.closed) == (len(turns), ["done"])


def test_a_late_joiner_repeats_no_epoch_and_gets_their_history(scripted):
    first = scripted(range(16))
    by_epochs()
    scripted(range(9, 16), first.facts)
    passes, ends, _ = by_epochs()
    assert [step for _, step, _ in passes] == list(range(9, 16))
    assert ends == [(0, 4, 1), (1, 8, 2), (2, 12, 3), (3, 16, 4)]


def test_a_joiner_makes_the_calls_before_the_loop_and_at_the_start_of_its_epoch_only_once(scripted):
    def last_rate():
        model, optimizer, loader = parts(batches=6)
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
        job = anabranch.share(model, optimizer, loader, epochs=2, scheduler=scheduler, every=4)
        scheduler.step()
        for _ in job.epochs():
            scheduler.step()
            for batch in job.batches():
                train(model, optimizer, batch)
        return rate(optimizer)

    first = scripted(range(12))
    assert last_rate() == 0.125
    scripted(range(10, 12), first.facts)
    assert last_rate() == 0.125


@pytest.mark.slow
@WITH_FIXTURE
@given(turns=progress(22).filter(bool))
def test_the_steps_of_an_interval_and_the_last_one_come_exactly_once(scripted, turns):
    scripted(turns)
    model, optimizer, loader = parts()
    job, numbers = anabranch.share(model, optimizer, loader, steps=22, scheduler=[], ema=[], every=7), []
    for step in job.steps():
        numbers.append(step)
        before = model.weight.item()
        train(model, optimizer, *job.batches())
    assert numbers == sorted(numbers)
    assert [step for step in numbers if step % 7 in (0, 6) and step != 20] == [0, 6, 7, 13, 14, 21]
    assert before == model.weight.item() == FINAL


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "compiled", "accelerate"])
def test_a_step_with_fewer_micro_batches_has_the_whole_gradient_before_it_is_clipped(scripted, request, kind):
    scripted([(0, 1), (1, 3), (2, 4), (2, 1), (3, 2)])  # The third does not fit into the epoch's short last step.
    model, optimizer, loader = parts(batches=10)
    if kind == "compiled":
        model = torch.compile(model, backend="aot_eager")
    if accelerate := kind == "accelerate":
        from accelerate import Accelerator
        from accelerate.state import AcceleratorState, GradientState

        request.addfinalizer(GradientState._reset_state)
        request.addfinalizer(lambda: AcceleratorState._reset_state(reset_partial_state=True))
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    job, seen = anabranch.share(model, optimizer, loader, steps=4, accumulation=4), []
    for _ in job.epochs():
        for index, batch in job.batches(numbered=True):
            with accelerator.accumulate(model) if accelerate else nullcontext():
                (model(batch).sum() / 4).backward()
                if accelerator.sync_gradients if accelerate else (index + 1) % 4 == 0 or index == 9:
                    seen.append((index, pytest.approx(model.bias.grad.item())))
                    optimizer.step()
                    optimizer.zero_grad()
    del seen[1:3]  # two rehearsals
    assert seen == [(3, 1), (7, 1), (7, 1), (9, 0.5), (3, 1)]


def test_a_rate_that_is_set_for_the_next_step_is_not_compared_after_a_skipped_or_repeated_one(scripted):
    run = scripted([0, 1, 1, 2, 3, 5, 6, 7])  # The third turn repeats step 2, and step 4 is skipped.
    model, optimizer, loader = parts()
    job = anabranch.share(model, optimizer, loader, steps=8)
    for step in job.steps():
        train(model, optimizer, *job.batches())
        optimizer.param_groups[0]["lr"] = 1 / (step + 2)
    assert run.compared == [0, 1, 3]


def test_a_step_that_the_scaler_skips_counts_for_the_schedule_but_not_as_training(scripted):
    run = scripted(range(4))
    model, optimizer, loader = parts()
    scaler, scheduler = torch.amp.GradScaler("cpu"), lr_scheduler.ExponentialLR(optimizer, 0.5)
    job, seen = anabranch.share(model, optimizer, loader, epochs=1, scheduler=scheduler), []
    for _ in job.epochs():
        for batch in job.batches():
            overflows, used = job.step == 1, rate(optimizer)
            scaler.scale(model(batch).sum() * (float("inf") if overflows else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if not overflows:
                scheduler.step()
            seen.append((job.step, used))
    assert seen == [(1, 1), (2, 0.5), (3, 0.25), (4, 0.125)]
    assert run.counted == [1, "skipped", 1, 1]


def test_a_rehearsal_changes_neither_weights_nor_statistics_nor_the_average(scripted):
    scripted([])
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.BatchNorm1d(1))
    optimizer, ema = torch.optim.AdamW(model.parameters()), swa_utils.AveragedModel(model)
    job = anabranch.share(model, optimizer, DataLoader(torch.arange(8.0)[:, None], 4), epochs=2, ema=ema)
    for _ in job.epochs():
        for batch in job.batches():
            train(model, optimizer, batch)
            ema.update_parameters(model)
    assert {one.item() for one in model.parameters()} == {FINAL}
    assert (model[1].num_batches_tracked, ema.n_averaged, optimizer.state) == (0, 0, {})


def test_a_joiners_new_average_starts_from_the_runs_weights(scripted):
    run = scripted([0])
    model, optimizer, loader = parts()
    ema, join = swa_utils.AveragedModel(model), run.join
    run.join = lambda model: (torch.nn.init.constant_(model.weight, 3.0), join(model))[1]
    job = anabranch.share(model, optimizer, loader, steps=1, ema=ema)
    assert ema.module.weight.item() == 3
    for _ in job.steps():
        train(model, optimizer, *job.batches())


class TestLeavingTheLoop:
    @pytest.fixture
    def loop(self, scripted):
        self.run = scripted(range(16))
        self.model, self.optimizer, loader = parts()
        self.job = anabranch.share(self.model, self.optimizer, loader, epochs=4)

    def epoch(self):
        for batch in self.job.batches():
            train(self.model, self.optimizer, batch)

    @pytest.mark.usefixtures("loop")
    @pytest.mark.parametrize("wrapped", [lambda epochs: epochs, enumerate, tqdm])
    def test_break_stops_the_job_and_loads_the_final_model(self, wrapped):
        epochs = wrapped(self.job.epochs()) if wrapped is tqdm else None  # A script keeps its progress bar.
        for _ in epochs or wrapped(self.job.epochs()):
            self.epoch()
            if self.job.step == 8:
                break
        assert (self.run.stopped_at, self.model.weight.item(), self.run.closed) == (8, FINAL, ["done"])

    @pytest.mark.slow
    @pytest.mark.usefixtures("loop")
    @pytest.mark.parametrize("wrapped", [iter, enumerate, lambda epochs: tqdm(enumerate(epochs))])
    @pytest.mark.parametrize("how", ["break", "return", "raise", "raise and catch"])
    def test_an_iterator_that_the_script_holds_hides_nothing(self, wrapped, how):
        def main():
            with suppress(KeyError):
                for _ in held:
                    self.epoch()
                    if self.job.step < 8:
                        continue
                    if how == "break":
                        break
                    if how == "return":
                        return
                    raise ValueError if how == "raise" else KeyError
            assert self.run.closed

        held = wrapped(self.job.epochs())
        with suppress(ValueError):
            main()
        expected = (None, ["without a contribution"]) if "raise" in how else (8, ["done"])
        assert (self.run.stopped_at, self.run.closed, sys.gettrace()) == (*expected, None)

    @pytest.mark.usefixtures("loop")
    def test_a_loop_that_is_cut_short_stops_the_job(self):
        for _ in islice(self.job.epochs(), 2):
            self.epoch()
        assert (self.run.stopped_at, self.model.weight.item()) == (8, FINAL)

    @pytest.mark.usefixtures("loop")
    def test_the_error_of_an_inner_loops_iterator_is_no_break(self):
        with suppress(ZeroDivisionError):
            for _ in self.job.epochs():
                for _ in (1 / zero for zero in [0]):
                    pass
        assert (self.run.stopped_at, self.run.closed) == (None, ["without a contribution"])

    @pytest.mark.usefixtures("loop")
    def test_return_from_within_an_epoch_counts_its_last_step_and_stops_the_job(self):
        def main():
            for _ in self.job.epochs():
                for batch in self.job.batches():
                    train(self.model, self.optimizer, batch)
                    if self.job.step == 6:
                        return

        main()
        assert (self.run.stopped_at, len(self.run.counted), self.model.weight.item()) == (6, 6, FINAL)

    @pytest.mark.usefixtures("loop")
    def test_weights_that_the_script_loads_before_break_stay(self):
        for _ in self.job.epochs():
            self.epoch()
            self.model.load_state_dict({"weight": torch.full((1, 1), 5.0), "bias": torch.zeros(1)})
            break
        assert (self.run.stopped_at, self.model.weight.item()) == (4, 5)

    @pytest.mark.usefixtures("loop")
    @pytest.mark.parametrize("wrapped", [lambda epochs: epochs, enumerate, tqdm])
    @pytest.mark.parametrize("error", [ZeroDivisionError, KeyboardInterrupt, SystemExit])
    def test_an_exception_leaves_the_job_to_the_others(self, wrapped, error):
        with suppress(error):
            for _ in wrapped(self.job.epochs()):
                self.epoch()
                raise error
        assert (self.run.stopped_at, self.run.closed) == (None, ["without a contribution"])


def test_the_loop_in_the_manual_follows_the_job(scripted):
    code = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/training-loop.md").read_text(), re.DOTALL)[0]
    run, (model, optimizer, _) = scripted([0, 1, 1, 3, 5]), parts()
    loader, scheduler = DataLoader([(torch.ones(1),) * 2] * 2), lr_scheduler.ExponentialLR(optimizer, 0.5)
    eval(
        compile(code, "training-loop.md", "exec"),
        {"anabranch": anabranch, "criterion": torch.nn.functional.mse_loss, **locals()},
    )
    assert (len(run.counted), rate(optimizer), model.weight.item()) == (5, 0.125, FINAL)
