"""A training loop of one's own that is asked to end: in order, unless it has handlers of its own."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from anabranch.workers.common.notice import ShutdownNotice
from anabranch.workers.session import Session
from tests.support.harness import bench, make_spec
from tests.support.signals import left_by
from tests.support.training.sessions import joined
from tests.support.wait import PATIENCE_S, wait_until
from tests.support.zygote import Forked

LOOP = """
import sys, time, torch, anabranch
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with anabranch.join(sys.argv[1], model, optimizer, name="own") as session:
    for batch in session.batches(iter(lambda: torch.ones(2, 4), None)):
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        session.step(tokens=100)
        time.sleep(0.01)
print("the end of the script", session.stopped)
"""


ENDING = (signal.SIGTERM, signal.SIGHUP)


@pytest.fixture
def _without_handlers() -> Iterator[None]:
    before = {number: signal.signal(number, signal.SIG_DFL) for number in ENDING}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("_without_handlers")
@pytest.mark.parametrize("number", ENDING)
def test_the_first_signal_is_noted_and_the_second_ends_the_process(number: signal.Signals) -> None:
    hurried = threading.Event()
    notice = ShutdownNotice(hurried.set)
    with notice.heeded():
        with notice.heeded():  # as an island's rank 0 does
            pass
        os.kill(os.getpid(), number)
        assert notice.reason == number.name
        assert [signal.getsignal(other) for other in ENDING] == [signal.SIG_DFL, signal.SIG_DFL]
    assert hurried.wait(PATIENCE_S)


def test_the_first_reason_stays_and_is_told_once(monkeypatch, caplog):
    class AtOnce:
        def __init__(self, target, **_):
            self.start = target

    monkeypatch.setattr(threading, "Thread", AtOnce)
    told = []
    notice = ShutdownNotice(lambda: told.append(notice.reason))
    with caplog.at_level(logging.INFO, logger="anabranch"):
        notice.give("the machine is taken back")
        notice.give("SIGTERM")
    assert told == ["the machine is taken back"]
    assert caplog.messages == [
        "the machine is taken back: stopping after this step; a second signal stops immediately"
    ]


@pytest.mark.usefixtures("_without_handlers")
def test_after_a_session_signals_mean_what_they_did(nobody: str) -> None:
    """Also if its loop was not left: whatever comes after it in the program would outlive SIGTERM."""
    session = Session(nobody, torch.nn.Linear(2, 1))
    batches = session.batches([1, 2, 3])
    assert next(batches) == 1
    heeded = [signal.getsignal(number) for number in ENDING]
    session.close()
    assert signal.SIG_DFL not in heeded
    assert [signal.getsignal(number) for number in ENDING] == [signal.SIG_DFL, signal.SIG_DFL]


@pytest.mark.processes
@pytest.mark.usefixtures("_without_handlers")
def test_a_pool_can_end_its_workers_meanwhile() -> None:
    """It sends SIGTERM once, and then waits for them. What a terminal sends they leave to us."""
    notice = ShutdownNotice(lambda: None)
    with notice.heeded():
        assert [left_by(number, lambda: notice.reason is not None) for number in ENDING] == [-signal.SIGTERM, 0]


@pytest.mark.usefixtures("_without_handlers")
def test_a_loop_in_a_thread_goes_without_handlers() -> None:
    """Only the main thread may have any."""
    seen: list[object] = []

    def loop() -> None:
        with ShutdownNotice(lambda: None).heeded():
            seen.extend(signal.getsignal(number) for number in ENDING)

    thread = threading.Thread(target=loop)
    thread.start()
    thread.join()
    assert seen == [signal.SIG_DFL, signal.SIG_DFL]


def test_another_thread_may_let_go_and_changes_nothing():
    notice, raised = ShutdownNotice(lambda: None), []

    def let_go() -> None:
        try:
            notice.let_go()
        except ValueError as error:
            raised.append(error)

    with notice.heeded():
        before = signal.getsignal(signal.SIGTERM)
        thread = threading.Thread(target=let_go)
        thread.start()
        thread.join()
        assert (raised, signal.getsignal(signal.SIGTERM)) == ([], before)


def test_handlers_of_ones_own_stay() -> None:
    heard: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _: heard.append(number))
    try:
        notice = ShutdownNotice(lambda: None)
        with notice.heeded():
            os.kill(os.getpid(), signal.SIGTERM)
        assert (heard, notice.reason) == ([signal.SIGTERM], None)
    finally:
        signal.signal(signal.SIGTERM, before)


JUDGE = """
import sys, torch, anabranch
anabranch.evaluator(sys.argv[1], torch.nn.Linear(4, 1), lambda model: 1.0, name="judge")
"""


async def test_an_evaluator_of_ones_own_says_farewell(run_url: str, run_name: str, tmp_path: Path) -> None:
    (tmp_path / "judge.py").write_text(JUDGE)
    spec = make_spec(run_name, task={"name": "x:Y", "options": {}})
    async with bench(run_url, spec) as run, joined(run, "w", torch.nn.Linear(4, 1)):
        with Forked([sys.executable, str(tmp_path / "judge.py"), run_url]) as process:
            await wait_until(lambda: run.state.heldout, "it measures")
            process.terminate()
            assert (await run.logged_events("gone"))[0]["reason"] == "judge left: SIGTERM"


async def test_a_loop_of_ones_own_loses_nothing_by_sigterm(run_url: str, run_name: str, tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(LOOP)
    spec = make_spec(run_name, task={"name": "x:Y", "options": {}}, rounds={"inner_steps": 40})
    async with bench(run_url, spec) as run:
        script = [sys.executable, str(tmp_path / "loop.py"), run_url]
        with Forked(script, stdout=subprocess.PIPE, text=True) as process:
            await run.reach(1)
            await wait_until(lambda: any(m.steps % 40 > 5 for m in run.state.members.values()), "it is under way")
            process.terminate()
            row = await run.parted("own")
            assert process.communicate(timeout=PATIENCE_S)[0] == "the end of the script SIGTERM\n"
        assert process.returncode == 0
        assert row["lost"] == 0
        assert row["applied"] > 0
