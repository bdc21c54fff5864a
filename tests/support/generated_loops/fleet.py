"""Runs a script as each worker of a job, one after the other, with the real front end and a stand-in for the run.

No gradient of the script depends on the weights, so the workers need not wait for merges. The merged model is the sum
of their steps, each weighted by its worker's turns as the host does. A fact reaches the others one batch later.
"""

import itertools
import math
from contextlib import ExitStack
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import torch

from anabranch.engines.optimizer.response import response_of
from anabranch.errors import UsageError
from anabranch.frontends.unchanged_loop import hooks, member
from anabranch.frontends.unchanged_loop.dealing import turns_of
from anabranch.frontends.unchanged_loop.link import LoopStatus
from anabranch.frontends.unchanged_loop.membership import admission
from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from anabranch.frontends.unchanged_loop.slicing.slices import limits_for
from anabranch.identity.disclosure.schema import check_fact
from anabranch.workers.common import notes
from tests.support.generated_loops.script import Script

OBSTACLE = "reason against repetitions"
SKIPS = "skipped batches"


class Fleet(NamedTuple):
    """The first worker leads, and the last one has the smallest GPU. One without turns is a spare."""

    turns: tuple[int, ...] = (1, 1)
    passes: float = 1.0


class Inert:
    """Stands for a part that only the exchange of weights needs. All of its other answers are false."""

    def __init__(self, *_, **known):
        vars(self).update(known)

    def __getattr__(self, name):
        return _NOTHING

    def __call__(self, *_, **__):
        return _NOTHING

    def __bool__(self):
        return False

    def __enter__(self):
        pass

    def __exit__(self, *_):
        pass


_NOTHING = Inert()


class Past(Inert):
    """It notes where each pause begins."""

    def __init__(self, positions):
        self._positions = positions

    def pause(self, position, **_):
        self._positions.append(position)
        self.is_paused = self.is_merged = True

    def resume(self):
        self.is_paused = self.is_merged = False


class Left(SystemExit):
    pass


class Ending(Inert):
    is_open = True

    def __init__(self, *arguments):
        self.course = next(one for one in arguments if hasattr(one, "reason_to_start_again"))
        self.stack = arguments[-1]

    def start_again_if_asked(self):
        if obstacle := self.course.reason_to_start_again():
            raise UsageError(f"starts again: {obstacle.name}")

    def leave(self, reason, **_):
        raise Left(reason)


_responses = {}


def _response_of(optimizer):
    """Try each kind of optimizer only once, since all scripts give it the same options."""
    kind = type(optimizer).__name__
    if kind not in _responses:
        _responses[kind] = response_of(optimizer)
    return _responses[kind]


class Worker(Inert):
    """It is also the worker's link, session and facts. `facts` has the position and value of each."""

    has_weights = True
    job = None

    def __init__(self, fleet, number, facts):
        self.incarnation = number
        self.moved = {}
        self.pauses = []
        self.log = []
        self.refusal = ""
        self.has_left = False
        self.proposed = {}
        self.missed = {}  # the last position at which it has asked for each fact in vain
        self._fleet = fleet
        self._facts = facts
        self._status = (None, None)

    def run(self, features):
        self._loop = hooks._UnchangedLoop("")
        with self._loop._stack as stack:
            self._replace_the_run(stack)
            self.script = Script(features, is_small=self.incarnation == len(self._fleet.turns))
            try:
                self.script.run()
                with unobserved():
                    self._loop._worker.finish(continues=False)
            except UsageError as error:
                self.refusal = str(error)
            except Left:
                self.has_left = True
                self.proposed[f"left {self.incarnation}"] = (self.position, True)
            finally:
                if self._loop._worker is not None:
                    self._loop._worker.ending.stack.close()
        return self

    def _replace_the_run(self, stack: ExitStack):
        past = Past(self.pauses)
        parts = dict.fromkeys(["HostMove", "Arrivals", "Rehearsal", "LeadRateComparison", "Advice"], Inert)
        parts["Pauses"] = lambda *_, **__: past
        stack.enter_context(patch.multiple(member, JobPast=lambda *_: past, warn_of_a_shared_folder=Inert, **parts))
        stack.enter_context(patch.object(member.ending, "JobEnding", Ending))
        stack.enter_context(patch.object(admission, "admit", self._admit))
        stack.enter_context(patch.multiple(hooks, trainers=Inert(), other_front_ends=Inert()))
        stack.enter_context(patch.multiple(notes, log=Inert(), logging=Inert(), _write=self.log.append))
        with patch.multiple(hooks, processes=Inert(), threading=Inert()):
            self._loop.attach()

    def _admit(self, trained, source, batch, *_, **__):
        self._batch = batch
        self._last = {name: one.detach().clone() for name, one in self.script.model.named_parameters()}
        parameters = list(trained.model.parameters())
        controls = Inert(store=SimpleNamespace(parameters=parameters, tensors=parameters, accelerators=[]))
        limits = limits_for(batch, trained.model, "auto", has_known_loss=False)
        responses = [_response_of(optimizer) for optimizer in trained.optimizers]
        self.data_seed = self.incarnation
        check = Inert(doubt=str, pretraining=Inert(finding=""))
        return admission.Admitted(self, controls, self, self, limits, responses, True, 0, None, 0, check)

    @property
    def position(self):
        return self._loop._batches.position

    def clock(self):
        return float(self.position)

    @property
    def status(self):
        if self._status[0] != self.position:
            self._status = (self.position, self._new_status())
        return self._status[1]

    def _new_status(self):
        counts = dict(enumerate(self._fleet.turns, 1))
        if self._heard(OBSTACLE) is not None:
            counts = {1: 1}
        others = {n: self.position for n in counts if n != self.incarnation and not self._heard(f"left {n}")}
        counts = {n: count for n, count in counts.items() if count and n in (self.incarnation, *others)}
        trains = self.incarnation in counts
        turns = turns_of(counts, self.incarnation, self._fleet.passes) if trains and len(counts) > 1 else None
        return LoopStatus(part=self._batch * trains, turns=turns, others=others, is_lead=self.incarnation == 1)

    @torch.no_grad()
    def step(self, *_):
        weight = self.status.turns.own_share if self.status.turns else 1
        for name, parameter in self.script.model.named_parameters():
            self.moved[name] = self.moved.get(name, 0) + weight * (parameter - self._last[name])
            self._last[name].copy_(parameter)

    def _heard(self, key):
        found = [facts[key] for facts in (self._facts, self.proposed) if key in facts]
        position, value = min(found, default=(math.inf, None))
        if position < self.position:
            return value
        self.missed[key] = self.position
        return None

    def known(self, key):
        if key == SKIPS:  # Only the waits depend on it, so it is not worth another run.
            return True
        return self.proposed[key][1] if key in self.proposed else self._heard(key)

    def agree(self, key, value):
        check_fact(key, value)
        return self.proposed.setdefault(key, (self.position, value))[1]

    propose = agree


def run_fleet(features, fleet):
    """A worker runs again if it has missed a fact that a later one has proposed in time."""
    workers = {}

    def facts_for(number, is_informed):
        proposals = [item for other in workers if other != number for item in workers[other].proposed.items()]
        if not is_informed:  # A worker may have left only because it had not heard the others.
            proposals = [item for item in proposals if not item[0].startswith("left")]
        return dict(sorted(proposals, key=lambda item: -item[1][0]))

    def is_outdated(number, is_informed):
        worker = workers[number]
        missed = worker.missed
        if not (worker.has_left or worker.log):  # The others' skips can only excuse its own.
            missed = {key: at for key, at in missed.items() if not key.startswith("skipped turns")}
        return any(position < missed.get(key, 0) for key, (position, _) in facts_for(number, is_informed).items())

    for is_informed, number in itertools.product([False, False, True], range(len(fleet.turns), 0, -1)):
        if number not in workers or is_outdated(number, is_informed):
            workers[number] = Worker(fleet, number, facts_for(number, is_informed)).run(features)
    return [workers[number] for number in sorted(workers)]
