"""Owns all that a job does to the script's optimizer step, under the Trainer, Lightning and plain loops.

`begin` sets the factors on the rate, weight decay, momentum and clipping limit. The front end may then make up for
missing micro-batches, or keep the step from changing the weights. The rates are scaled only while `optimizer.step`
runs, so the script and its schedulers never see that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any

import torch

from anabranch.engines.optimizer.clipping import PartClipping
from anabranch.engines.optimizer.fixed_scaling import fixed_factors
from anabranch.engines.optimizer.gradient_noise import GradientNoise
from anabranch.engines.optimizer.prodigy import raise_tuned_rate
from anabranch.engines.optimizer.rates import ScaledRates, ShortenedMomentum
from anabranch.engines.optimizer.scale_invariance import ScaleInvariance
from anabranch.engines.optimizer.scaling import Factors
from anabranch.workers.common.patching import replace
from anabranch.workers.model.optimizer_copies import has_hooks, inner


@dataclass(frozen=True)
class BatchPart:
    """A worker's part of the job's batch in one step (`items` of `batch`), with the factors for that step."""

    items: int
    batch: int
    rate: float = 1.0  # the boost and a joiner's warm-up
    factors: Sequence[Factors] = ()  # for each optimizer, if the job measures them


WHOLE = BatchPart(1, 1)


class OptimizerStep:
    """Applies a job's scaling of rates, gradients and clipping to the current step of a script's optimizers.

    Attributes:
        made: The ids of the optimizers that have stepped since `begin`.
        tried: Those, and with `watch` also the ones whose step a gradient scaler has skipped.
        is_no_op: Whether `make_no_op` applies.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self.optimizers = [inner(optimizer) for optimizer in optimizers]
        self._rates = ScaledRates()
        self._decays = ScaledRates("weight_decay")
        self._momentum = ShortenedMomentum()
        self._noises: dict[int, GradientNoise] = {}
        self._invariances: dict[int, ScaleInvariance] = {}
        self._clippings: list[PartClipping] = []
        self._after_all: Callable[[], None] = lambda: None
        self._before_each: Callable[[Any], None] = lambda _: None
        self._after_each: Callable[[], None] = lambda: None
        self._backward_hooks = ExitStack()
        self.begin()

    def install(
        self, stack: ExitStack, *, scales_clipping: bool = False, noises: Sequence[GradientNoise] = ()
    ) -> None:
        """Attach to the optimizers until `stack` closes. Each of the `noises` observes one of them."""
        self._noises = dict(zip(map(id, self.optimizers), noises, strict=False))
        outside_graphs: Any = torch.compiler.disable  # Torch's optimizers end a compiled graph themselves.
        for optimizer in filter(has_hooks, self.optimizers):
            stack.enter_context(optimizer.register_step_pre_hook(outside_graphs(self._before_step)))
            stack.enter_context(optimizer.register_step_post_hook(outside_graphs(self._after_step)))
        if scales_clipping:
            self._clippings = [PartClipping(optimizer, stack) for optimizer in self.optimizers]
        stack.callback(self.end)

    def try_invariance(self) -> list[ScaleInvariance]:
        """Return an observer for each optimizer, which sees its steps from now on."""
        self._invariances = {id(optimizer): ScaleInvariance() for optimizer in self.optimizers}
        return list(self._invariances.values())

    def watch(
        self,
        stack: ExitStack,
        after_all: Callable[[], None],
        before_each: Callable[[Any], None] = lambda _: None,
        after_each: Callable[[], None] = lambda: None,
    ) -> None:
        """Call `after_all` once per step, when every optimizer has made or skipped it."""
        self._after_all = after_all
        self._before_each = before_each
        self._after_each = after_each
        # Scripts and libraries hide their scalers, and a skipped step reaches no hook of the optimizer.
        scaled_step = torch.amp.GradScaler.step

        @wraps(scaled_step)
        def step(scaler: Any, optimizer: Any, *args: Any, **named: Any) -> Any:
            result = scaled_step(scaler, optimizer, *args, **named)
            is_due = getattr(getattr(optimizer, "gradient_state", None), "sync_gradients", True)  # Accelerate's
            if is_due and any(inner(optimizer) is ours for ours in self.optimizers):
                self._note(inner(optimizer))
            return result

        replace(stack, torch.amp.GradScaler, "step", step)

    # --- one step -----------------------------------------------------------------------------------------

    def begin(self, part: BatchPart = WHOLE) -> None:
        self.end()
        self.made: set[int] = set()
        self.tried: set[int] = set()
        self._used: dict[int, list[Any]] = {}  # the script's rates in each optimizer's step
        self._depth = 0  # A subclass's step may call its base's, which runs the hooks again.
        self._stepping: Any = None  # the optimizer whose step has begun last
        self._is_in_closure = False
        self.set_part(part)

    def set_part(self, part: BatchPart) -> None:
        self._part = part
        self._unobserved = dict(self._noises) if part.factors else {}
        factors = part.factors or [fixed_factors(optimizer, part.items, part.batch) for optimizer in self.optimizers]
        self._factors = dict(zip(map(id, self.optimizers), factors, strict=True))
        share = part.items / part.batch if part.factors else 1.0
        for clipping in self._clippings:
            clipping.begin(self._factors[id(clipping.optimizer)].limit, share)

    @property
    def whole_step_reason(self) -> str:
        """Why a part of a step would give its examples other weights than they have alone, or ""."""
        if not self._part.factors:  # Fixed factors allow no stride, without which whole steps save no time.
            return ""
        sources: list[Factors | PartClipping] = [*self._part.factors, *self._clippings]
        return next((source.whole_step_reason for source in sources if source.whole_step_reason), "")

    def set_factors(self, factors: Sequence[Factors]) -> None:
        """Replace the measured factors of the current part, once the gradients are clipped."""
        self._factors.update(zip(map(id, self.optimizers), factors, strict=False))

    def scale_backward(self, factor: float) -> None:
        """Make up for missing micro-batches in each backward pass until `end`, for a script that clips by itself."""
        if factor == 1:
            return
        trained = {id(parameter): parameter for parameter in self.parameters() if parameter.requires_grad}
        for parameter in trained.values():
            hook = parameter.register_hook(lambda gradient: gradient * factor)  # type: ignore[no-untyped-call]
            self._backward_hooks.enter_context(hook)

    @torch.no_grad()
    def scale_gradients(self, factor: float) -> None:
        """Make up for missing micro-batches in place, for a trainer that says when the gradients are complete."""
        if factor == 1:
            return
        gradients = [parameter.grad for parameter in self.parameters() if parameter.grad is not None]
        if gradients:
            torch._foreach_mul_(gradients, factor)

    def make_no_op(self) -> None:
        """Drop the gradients before each optimizer step until `end`. The script's own calls and hooks still run."""
        self.is_no_op = True

    @contextmanager
    def held(self, outermost: Iterable[Any]) -> Iterator[None]:
        """Let a trainer's optimizers only run their closures. A gradient scaler refuses a step without gradients."""

        def step(closure: Callable[[], Any] | None = None, **_: Any) -> Any:
            if closure is None:
                return None
            return closure()

        vars(step)["_wrapped_by_lr_sched"] = True  # Otherwise a scheduler warns that it was replaced or comes first.
        with ExitStack() as stack:
            for optimizer in outermost:
                replace(stack, optimizer, "step", step)
                optimizer._opt_called = True
            yield

    def end(self) -> None:
        """Undo `make_no_op` and `scale_backward`, and the rates of an optimizer step that raised an error."""
        self.is_no_op = False
        self._backward_hooks.close()
        self._restore()

    def end_failed(self) -> bool:
        """Return whether an optimizer's step has raised an error, and do what its skipped hooks would have done."""
        if not self._depth or self._is_in_closure:
            return False
        self._depth = 0
        self._restore()
        self.made.add(id(self._stepping))
        return True

    @property
    def is_stepping(self) -> bool:
        return self._depth > 0

    def parameters(self) -> Iterator[torch.Tensor]:
        return (parameter for optimizer in self.optimizers for parameter in _parameters(optimizer))

    def rates(self) -> list[Any]:
        return [group.get("lr") for optimizer in self.optimizers for group in optimizer.param_groups]

    def used_rates(self) -> list[Any]:
        """Return the script's rates in this step, or nothing unless every optimizer has made it."""
        if len(self._used) < len(self.optimizers):
            return []
        return [rate for optimizer in self.optimizers for rate in self._used[id(optimizer)] if rate is not None]

    # --- the hooks ----------------------------------------------------------------------------------------

    def _before_step(self, optimizer: Any, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        if not self._depth:
            self._before_each(optimizer)
        self._depth += 1
        self._stepping = optimizer
        self._prepare(optimizer)
        positional_closure = args[1] if len(args) > 1 else None
        closure = named.get("closure", positional_closure)
        if not callable(closure):
            self._observe(optimizer)
            self._observe_invariance(optimizer)
            return None

        def as_alone() -> Any:  # Lightning runs the whole training step in the closure.
            self._restore()
            self._is_in_closure = True
            try:
                loss = closure()
            finally:
                self._is_in_closure = False
            self._prepare(optimizer)
            self._observe_invariance(optimizer)
            return loss

        if "closure" in named:
            return args, named | {"closure": as_alone}
        return (args[0], as_alone, *args[2:]), named

    def _prepare(self, optimizer: Any) -> None:
        if self.is_no_op:
            for parameter in _parameters(optimizer):
                parameter.grad = None
        self._restore()
        factors = self._factors[id(optimizer)]
        rate = self._part.rate * factors.rate
        self._rates.scale(optimizer, rate)
        self._decays.scale(optimizer, factors.decay)
        self._momentum.shorten(optimizer, factors.stride)
        raise_tuned_rate(optimizer, factors.tuned_rate)

    def _observe(self, optimizer: Any) -> None:
        """Sample the gradients once: before the optimizer may overwrite them, unless a closure computes them."""
        noise = self._unobserved.pop(id(optimizer), None)
        if noise is not None and not self.is_no_op:
            noise.observe(_parameters(optimizer), self._part.items)

    def _observe_invariance(self, optimizer: Any) -> None:
        """The gradients must be complete, and the weights still those that gave them."""
        if id(optimizer) in self._invariances and self._depth == 1 and not self.is_no_op:
            self._invariances[id(optimizer)].observe(optimizer)

    def _restore(self) -> None:
        self._momentum.restore()  # It may have changed a scaled rate again.
        self._rates.restore()
        self._decays.restore()

    def _after_step(self, optimizer: Any, *_: object) -> None:
        self._restore()
        self._observe(optimizer)
        self._used[id(optimizer)] = [group.get("lr") for group in optimizer.param_groups]
        self._depth = max(0, self._depth - 1)
        if not self._depth:
            self._after_each()
            self.made.add(id(optimizer))
            self._note(optimizer)

    def _note(self, optimizer: Any) -> None:
        if id(optimizer) not in self.tried:
            self.tried.add(id(optimizer))
            if len(self.tried) == len(self.optimizers):
                self._after_all()


def _parameters(optimizer: Any) -> Iterator[torch.Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])
