"""What a program says when it joins reaches the run: every option of it. Nothing here connects."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

import anabranch
from anabranch.errors import UsageError
from anabranch.hook.options import VARIABLE, LaunchOptions
from anabranch.serving.readings import Source
from anabranch.workers import evaluator as evaluator_module
from anabranch.workers import joining
from anabranch.workers.member.registration import Identity
from anabranch.workers.session import Session
from anabranch.workers.session.participation import Companion

MODEL = torch.nn.Linear(2, 2)


class Recorded:
    """A session that only knows how it was made."""

    made: list[object]
    stopped = "over"
    notice = SimpleNamespace(heeded=nullcontext)

    def __init__(self, *given, **options):
        self.made.append((given, options))

    def start(self):
        return self

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass


@pytest.fixture
def made(monkeypatch):
    monkeypatch.setattr(Recorded, "made", [], raising=False)
    for module in (joining, evaluator_module):
        monkeypatch.setattr(module, "Session", Recorded)
    return Recorded.made


def test_a_session_is_made_as_join_was_told(made):
    options = {
        "name": "w",
        "label": "A100",
        "duty": 0.5,
        "offload_base": True,
        "warm_start": True,
        "timeout_s": 7.0,
        "on_adopt": print,
        "also_sync": ["backbone"],
        "processor": "tokenizer",
        "allow_differences": True,
        "step": 90,
    }
    address = "http://localhost:8000/metrics"
    yields = Source(address, yields=True)
    for serving, source in ((address, Source(address)), (yields, yields), (None, None)):
        assert isinstance(anabranch.join("url", MODEL, "optimizer", serving=serving, **options), Recorded)
        assert made.pop() == (("url", MODEL, "optimizer"), {**options, "device": "cpu", "serving": source})


def test_only_the_options_that_were_passed_to_launch_override_the_script(made, monkeypatch, tmp_path):
    typed = {"label": "A100", "duty": 0.5, "offload_base": True}
    options = LaunchOptions(str(tmp_path / "started"), **typed)
    monkeypatch.setenv(VARIABLE, options.environment("url")[VARIABLE])
    anabranch.join("url", MODEL, name="w", duty=0.25, warm_start=True)
    assert made.pop()[1].items() >= {**typed, "name": "w", "warm_start": True}.items()


@pytest.mark.parametrize(("begun", "ranks", "device"), [(True, 4, "4 × cpu"), (True, 1, "cpu"), (False, 4, "cpu")])
def test_all_processes_of_a_group_are_one_worker(made, monkeypatch, begun, ranks, device):
    class Together(Recorded):
        pass

    group = SimpleNamespace(is_available=lambda: True, is_initialized=lambda: begun, get_world_size=lambda: ranks)
    monkeypatch.setattr(joining, "dist", group)
    monkeypatch.setattr(joining, "Island", Together)
    assert isinstance(anabranch.join("url", MODEL), Together) == (device != "cpu")
    assert made[0][1]["device"] == device


def test_a_process_alone_cannot_train_a_share():
    own = SimpleNamespace(is_whole=True)
    assert Companion().store(own, None) is own
    own.is_whole = False
    with pytest.raises(UsageError, match=r"sharded over several processes: call anabranch\.join on all of them"):
        Companion().store(own, None)


def test_a_session_is_made_as_evaluator_was_told(made, monkeypatch):
    often = []
    monkeypatch.setattr(evaluator_module, "new_models", lambda session, every_s: often.append(every_s) or iter(()))
    options = {"name": "judge", "label": "home", "timeout_s": 7.0}
    anabranch.evaluator("url", MODEL, lambda model: 1.5, every_s=9.0, **options)
    assert made[0][1].pop("measures").loss() == 1.5
    assert (made, often) == ([(("url", MODEL), {**options, "role": "evaluator"})], [9.0])


def test_the_run_hears_who_joins(nobody):
    session = Session(
        nobody,
        MODEL,
        name="w",
        label="A100",
        role="evaluator",
        device="cuda",
        can_init=False,
        task="gpt",
        duty=0.5,
        serving=(source := Source(print, yields=True)),
    )
    assert session._client.identity == Identity("w", "A100", "evaluator", "cuda", can_init=False, task="gpt")
    assert (session._client._serving, session._rests.duty, session._rests.yields) == (source, 0.5, True)
