"""Decides which calls of the model the replicas divide, and exchanges the outputs of those.

The replicas vote in each step's metrics for the forms of call that have passed their trials. The sum has a metric
only if all parts do, so all replicas read the same votes in the next deal.

No worker depends on another's outputs. It computes any rows itself that do not come in time, or that belong to other
inputs than its own. If that keeps happening, it withholds its votes for ever more steps.

A late worker lacks the weights of the steps that it passes, so its outputs are false in any case. It computes only a
few rows and repeats those, since it could never catch up otherwise.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from anabranch.engines.lockstep.replica import Replica
from anabranch.frontends.unchanged_loop.division.joining import DividedCall
from anabranch.frontends.unchanged_loop.division.rows import RowCall, RowOutputs, Undividable
from anabranch.frontends.unchanged_loop.division.trial import shows_independence
from anabranch.frontends.unchanged_loop.patches.module_calls import has_hooks_of_the_script
from anabranch.frontends.unchanged_loop.repetition.draws import RandomStates
from anabranch.identity.disclosure.predictions import Cipher, on_device
from anabranch.queue.protocol.messages import Deal
from anabranch.trials.state_restore import writes_undone
from anabranch.workers.common.compilation import without_compilation
from anabranch.workers.common.notes import show

VOTE = "divides calls "  # begins the name of a metric, and a call's form follows
NEEDED_TRIALS = 3
FIRST_TRIALS = 8  # of one form, in a row. The later ones are due at the powers of two,
TRIAL_INTERVAL = 256  # and then after every so many steps, since a model may begin to mix its examples later.
MAX_FORMS = 8
MAX_UNPROVEN_STEPS = 130  # with other replicas
PATIENCE_S = 2.0  # for the others' outputs, beyond the time in which this worker could compute them
MAX_RESTING_STEPS = 1024
HOOKS = "the script's hooks would see only a part of each batch, or of its gradient"


class CallDivider:
    """Divides the calls of the trained modules in a replica's steps, which the script must make with whole batches.

    Call `begin_step` with each deal or `pass_step`, `divide` for each training call, `begin_pass` and `end_pass`
    around each backward pass that lockstep sums, `votes` for the step's report, and `end_step`.

    Attributes:
        items: What this worker adds to the current step, or None unless it has divided a call in that.
        waited_s: The time that it has spent on exchanging outputs in this step.
    """

    def __init__(
        self,
        replica: Replica,
        batch: int,
        draws: RandomStates,
        name_of: Callable[[int], str | None],
        serving: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """`name_of` looks up a worker by its incarnation. Within `serving`, nothing counts as the script's action."""
        self._replica = replica
        self._batch = batch
        self._least = replica.grain
        self._draws = draws
        self._name_of = name_of
        self._serving = serving
        self._trials = Counter[str]()  # by form
        self._confirmations = Counter[str]()
        self._tried_at: dict[str, int] = {}
        self._unproven_steps = 0
        self._misses = 0  # the divided steps in a row in which it has computed others' rows
        self._resting_steps = 0
        self._forget_step()

    def _forget_step(self) -> None:
        self.items: int | None = None
        self.waited_s = 0.0
        self._deal: Deal | None = None  # until the step's first backward pass
        self._passed_step: int | None = None
        self._voted: set[str] = set()
        self._calls = 0
        self._passes = 0
        self._summed_step: object = None  # within a pass that lockstep sums
        self._step = object()
        self._has_missed = False
        self._next_hook = 0  # the number that torch would give a hook, after the last divided call

    @property
    def is_possible(self) -> bool:
        return self._replica.grain < self._batch

    def _keep_whole(self, reason: str) -> None:
        """The replica's next message makes the host deal only whole steps."""
        if self.is_possible:
            show(f"every worker computes the whole batch from now on, which gains no time, because {reason}")
            self._replica.grain = self._batch

    # --- a step -------------------------------------------------------------------------------------------

    def begin_step(self, deal: Deal) -> None:
        if self.is_possible and len(deal.replicas) > 1:
            self._deal = deal
            metrics = {} if deal.previous is None else deal.previous.metrics
            self._voted = {name.removeprefix(VOTE) for name in metrics if name.startswith(VOTE)}
            self._unproven_steps += not self._proven_forms()
        if self._unproven_steps > MAX_UNPROVEN_STEPS:
            self._keep_whole("no call of the model has shown a row of its own for each example")

    def pass_step(self, step: int) -> None:
        """The job has made this step without this worker."""
        self._passed_step = step

    def begin_pass(self) -> None:
        """If an obstacle has shown since a call was divided, the step becomes whole again, and `items` None."""
        self._deal = None
        self._passes += 1
        if self._passes > 1:
            self._keep_whole("the script could read a part's gradients between the backward passes of a step")
        elif self.items is not None and (self._next_hook != RemovableHandle.next_id or not self.is_possible):
            self._keep_whole(HOOKS)
            self.items = None
        self._summed_step = None if self.items is None else self._step

    def end_pass(self) -> None:
        self._summed_step = None

    def _is_summed(self, step: object) -> bool:
        """Whether lockstep sums the running pass, as a part of the step in which a call was made."""
        self._has_missed |= step is not self._summed_step
        return step is self._summed_step

    def _proven_forms(self) -> set[str]:
        return self._voted | {form for form, count in self._confirmations.items() if count >= NEEDED_TRIALS}

    def votes(self) -> dict[str, float]:
        is_willing = self.is_possible and not self._resting_steps and not (self._misses and self._has_missed)
        return {VOTE + form: 1.0 for form in self._proven_forms() if is_willing}

    def end_step(self) -> None:
        """A single miss costs no rest, since another worker may only have needed longer for an evaluation."""
        self._resting_steps = max(0, self._resting_steps - 1)
        if self._has_missed:
            self._resting_steps = min(MAX_RESTING_STEPS, 2**self._misses - 1)
            self._misses += 1
        elif self.items is not None:
            self._misses = 0
        self._forget_step()

    # --- a call -------------------------------------------------------------------------------------------

    def divide(self, module: torch.nn.Module, run: partial[Any]) -> Any:
        """Return the result of a training call, or None if the caller must `run` it whole."""
        deal = self._deal
        step = self._passed_step if deal is None else deal.step
        # An activation checkpoint in the loop would repeat the call whole, and then miss the tensors of its part.
        is_checkpointed = torch._C._autograd._top_saved_tensors_default_hooks(True) is not None
        if step is None or not self.is_possible or is_checkpointed or not torch.is_grad_enabled():
            return None
        if has_hooks_of_the_script(module) or (self.items is not None and self._next_hook != RemovableHandle.next_id):
            self._keep_whole(HOOKS)
        call = RowCall.of(module, run, self._batch)
        if call is None or not self.is_possible:
            return None
        form = call.form
        try:
            self._try_if_due(call, form, step)
            if deal is None and form in self._proven_forms():
                outputs = self._run(call, "passed", range(self._least))
                copies = self._batch // self._least
                return outputs.with_tensors(torch.cat([one] * copies) for one in outputs.tensors)
            if deal is not None and form in self._voted and max(deal.parts) < self._batch:
                return self._divided(call, deal)
        except Undividable as obstacle:
            self._keep_whole(str(obstacle))
        return None

    def _try_if_due(self, call: RowCall, form: str, step: int) -> None:
        """All replicas make their trials in the same steps, so that none waits for another's."""
        if len(self._trials.keys() | self._voted | {form}) > MAX_FORMS:
            raise Undividable("the script calls its model with ever new arguments")
        last = self._tried_at.get(form, -1)
        is_new = self._confirmations[form] < NEEDED_TRIALS and self._trials[form] < FIRST_TRIALS and step > last
        if is_new or step.bit_length() > last.bit_length() or step // TRIAL_INTERVAL > last // TRIAL_INTERVAL:
            with self._serving(), self._draws.undone():
                self._confirmations[form] += shows_independence(call, self._least, self._trials[form])
            self._trials[form] += 1
            self._tried_at[form] = step

    def _divided(self, call: RowCall, deal: Deal) -> Any:
        """Compute this worker's part of a call, and join it with the others."""
        own = self._replica.part_of(deal)
        bounds = pairwise(accumulate(deal.parts, initial=0))
        parts = {number: range(*bound) for number, bound in zip(deal.replicas, bounds, strict=True)}
        peers = {number: part for number, part in parts.items() if part and part != own}
        place = f"{deal.lineage}:{self._calls}"
        self._calls += 1
        divided = DividedCall(
            call,
            own or range(self._least),
            bool(own),
            list(peers.values()),
            [one for one in self._replica.gradients.parameters if one.requires_grad],
            partial(self._compute, call, place, _autocasts(call.module)),
            partial(self._is_summed, self._step),
        )
        began = time.monotonic()
        outputs = self._run(call, place, divided.own)
        with self._serving():  # Packing the outputs would otherwise count as a save.
            received = self._exchange(divided, deal, place, list(peers), outputs, began)
        others = []
        for part, tensors in zip(divided.others, received, strict=True):
            self._has_missed |= tensors is None
            others.append(tensors or [one.detach() for one in divided.compute(part).tensors])
        if not all(map(outputs.fits, others)):
            raise Undividable("the shape of the model's outputs depends on the examples of a batch")
        self.items = len(own)
        self._next_hook = RemovableHandle.next_id
        return divided.join(outputs, others)

    def _run(self, call: RowCall, place: str, part: range) -> RowOutputs:
        """Each part gets its own dropout, which is the same on whichever worker computes it."""
        try:
            with self._draws.apart((place, part.start)):
                return call.run(part)
        except Undividable:
            raise
        except Exception as error:  # If the whole call fails too, the script gets that error.
            raise Undividable(f"the model failed on {len(part)} examples with {error!r:.200}") from None

    def _compute(
        self, call: RowCall, place: str, autocasts: list[AbstractContextManager[Any]], part: range
    ) -> RowOutputs:
        """Compute another worker's part. The running statistics must stay as they are on the other replicas."""
        with ExitStack() as stack:
            for context in (*autocasts, without_compilation(), writes_undone()):
                stack.enter_context(context)
            return self._run(call, place, part)

    def _exchange(
        self, divided: DividedCall, deal: Deal, place: str, peers: list[int], outputs: RowOutputs, began: float
    ) -> list[list[torch.Tensor] | None]:
        """Return the tensors of each other part, or None. Only a worker with the same inputs can read them."""
        own = on_device(outputs.tensors, "cpu")
        cipher = Cipher(divided.call.sample())
        computed_at = time.monotonic()
        patience_s = PATIENCE_S + (computed_at - began) * self._batch / len(divided.own)
        payload = cipher.encrypt(f"{place} {divided.own}", own, compresses=False) if divided.is_counted else b""
        answers = self._replica.swap_outputs(deal, place, payload, list(map(self._name_of, peers)), patience_s)
        pairs = zip(divided.others, answers, strict=True)
        received = [cipher.decrypt(f"{place} {part}", answer) if answer else None for part, answer in pairs]
        self.waited_s += time.monotonic() - computed_at
        return received


def _autocasts(module: torch.nn.Module) -> list[AbstractContextManager[Any]]:
    """Return what restores the present autocast, which a backward pass lacks."""
    device = next(module.parameters()).device.type
    if not torch.amp.is_autocast_available(device):
        return []
    return [torch.autocast(device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device))]
