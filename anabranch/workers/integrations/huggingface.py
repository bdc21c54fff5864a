"""Hugging Face `Trainer`: one callback joins its training to a run.

    trainer = Trainer(model=model, args=args, train_dataset=data, callbacks=[AnabranchCallback(url)])
    trainer.train()

What happens when: at the begin of training (after a checkpoint to resume from was loaded) the session joins, and the
global model replaces the model's trainable parameters. At the end of every optimizer step its tokens are reported and
merged fragments adopted; the micro-batches of gradient accumulation count together. When the run stops, the Trainer
stops. At the end of training a last contribution is made and the latest global model is loaded, so that
`trainer.save_model()` saves it. Each worker gets its own data order and dropout masks (`workers/data_order.py`).

*Tokens* are predictions the loss is made of: labels other than -100 (shifted ones for causal language models, as the
Trainer counts them); where the model sees no labels, the attention mask; else all input ids; else examples. Pass
`tokens` to count otherwise. *Loss* is the mean over these, as the model returned it; where it returns none (label
smoothing, `compute_loss_func`), what the Trainer logs.

Kept: the optimizer's state, the Trainer's own learning-rate schedule (which counts this worker's steps; pass
`learning_rate` to follow the run's tokens instead), frozen parameters and buffers. With PEFT only the adapters are
trainable, so only they are synchronized: all members need the same base model. Evaluation and checkpoints during
training are of this worker's live model.

With `fp16` or `bf16` parameters stay float32 and nothing changes. A model whose *parameters* are half precision
rounds whatever it adopts, and small updates are lost: load it as float32.

Under torchrun all ranks act as one worker (`anabranch.workers.distributed.island`), also with `fsdp=True` (FSDP2).
Refused with `UsageError`: FSDP1 and DeepSpeed (they keep the parameters where a run cannot synchronize them),
`torch.nn.DataParallel`, and `load_best_model_at_end`, after which the last contribution would lead back to an old
model.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import torch
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from anabranch.errors import UsageError
from anabranch.queue.client.url import RunUrl
from anabranch.workers import data_order
from anabranch.workers.arguments import whole
from anabranch.workers.integrations.membership import Membership
from anabranch.workers.integrations.predictions import IGNORED as IGNORED  # was released under this module's name
from anabranch.workers.integrations.predictions import Count, predictions
from anabranch.workers.member.final_model import FINAL_S
from anabranch.workers.model.optimizer_copies import OnAdopt
from anabranch.workers.participation import Participation


class AnabranchCallback(Membership, TrainerCallback):  # type: ignore[misc]  # transformers is not followed by mypy
    """One worker's part in a run, for `Trainer(callbacks=[...])`, and a context manager (`Membership`)."""

    def __init__(
        self,
        url: str | RunUrl | None,
        *,
        name: str | None = None,
        label: str = "",
        duty: float = 1.0,
        warm_start: bool = False,
        tokens: Callable[[Mapping[str, Any]], Count] | None = None,
        learning_rate: Callable[[int], float] | None = None,
        on_adopt: OnAdopt | None = None,
        reseed: bool = True,
        final_s: float = FINAL_S,
    ) -> None:
        """`url`, `name`, `label`, `duty`, `warm_start`, `on_adopt`: as for `anabranch.join`.

        `tokens`: from a model's arguments by name (one micro-batch; the entries of a batch that is passed as one
        mapping, too) how many tokens it trains on, at least 0.
        `learning_rate`: from the tokens that the whole run has merged to the rate of every parameter group, instead
        of the Trainer's schedule (which goes on being logged).
        `reseed`, `final_s`: see `Membership`.
        """
        super().__init__(
            url,
            name=name,
            label=label,
            duty=duty,
            warm_start=warm_start,
            on_adopt=on_adopt,
            reseed=reseed,
            final_s=final_s,
        )
        self._count_tokens = tokens
        self._learning_rate = learning_rate
        self._counter: _Counter | None = None
        self._logged_loss: float | None = None
        self._reseed_again = False

    # --- what the Trainer calls ---------------------------------------------------------------------------

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Join and adopt the global model. Raises what `anabranch.join` raises, and `UsageError` (see above)."""
        self._leave("training began anew", contribute=False)  # also if this one is refused
        _check(args)
        model = kwargs["model"]
        session = self._join(model, kwargs.get("optimizer"))
        self._counter = _Counter(model, self._count_tokens or predictions(model))
        if (loader := kwargs.get("train_dataloader")) is not None:
            self._report_dataset_size([loader])
            if self._reseed:
                data_order.reseed(loader, session.data_seed)
                self._reseed_again = state.global_step > 0
        if session.stopped:
            control.should_training_stop = True

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self.session is not None and self._reseed_again:
            # The Trainer restores a checkpoint's random generators after `on_train_begin`.
            data_order.reseed_globals(self.session.data_seed)
            self._reseed_again = False
        if self.session is not None and self._learning_rate is not None:
            for group in kwargs["optimizer"].param_groups:
                group["lr"] = self._learning_rate(self.session.tokens)

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """After the optimizer's step and with gradients zeroed: a step boundary."""
        if self.session is None or self._counter is None:
            return
        tokens, loss = self._counter.take()
        if getattr(kwargs.get("optimizer"), "step_was_skipped", False):
            # Gradients overflowed under fp16: nothing was trained, on any rank. That may go on until other parameters
            # are adopted.
            self.session.skip()
        else:
            self.session.step(max(1, tokens), self._logged_loss if loss is None else loss)
        if self.session.stopped:
            control.should_training_stop = True

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        if logs and isinstance(loss := logs.get("loss"), float):
            self._logged_loss = loss

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Leave with a last contribution, and load the latest global model."""
        self._end()

    def _let_go(self) -> Participation | None:
        """Nothing is counted for it any more."""
        if self._counter is not None:
            self._counter.remove()
        self._counter = None
        return super()._let_go()


def _check(args: TrainingArguments) -> None:
    """`UsageError` for what would train something else than the parameters a run gives and takes."""
    if args.load_best_model_at_end:
        raise UsageError(
            "load_best_model_at_end = True: it must be False, because the run has one model and this worker's last "
            "contribution would lead back to an old one; let an `anabranch evaluator` watch the loss"
        )
    if args.fsdp and (getattr(args, "fsdp_plugin_args", None) or {}).get("fsdp_version") != 2:
        raise UsageError(
            f"fsdp_config = {args.fsdp_config!r}: a run can synchronize what FSDP2 shards, and nothing else; set "
            'fsdp_config = {"version": 2}, or leave fsdp out (DistributedDataParallel)'
        )
    if args.deepspeed:
        raise UsageError(
            f"deepspeed = {args.deepspeed!r}: it must be empty, because DeepSpeed keeps the parameters where a run "
            "cannot synchronize them; set fsdp = True (FSDP2), or leave both out (DistributedDataParallel)"
        )
    if args.n_gpu > 1:
        raise UsageError(
            f"n_gpu = {args.n_gpu}: the Trainer would use torch.nn.DataParallel; start it with "
            f"`torchrun --nproc-per-node {args.n_gpu}`, or let it see one device (CUDA_VISIBLE_DEVICES=0)"
        )


class _Counter:
    """Counts tokens and sums the loss over the micro-batches of a step, in a hook on the model's forward pass."""

    def __init__(self, model: torch.nn.Module, count: Callable[[Mapping[str, Any]], Count]) -> None:
        self._count = count
        self._tokens: Count = 0
        self._loss: torch.Tensor | None = None
        # Not traced by torch.compile: what a hook adds up in Python would be compiled away.
        hook = torch.compiler.disable(self._after_forward)  # type: ignore[no-untyped-call]
        self._handle = model.register_forward_hook(hook, with_kwargs=True)

    def _after_forward(self, module: torch.nn.Module, args: Any, kwargs: Mapping[str, Any], output: Any) -> None:
        if not (module.training and torch.is_grad_enabled()):
            return  # evaluation
        kwargs = _by_name(module, args, kwargs)
        tokens = self._count(kwargs)
        if not isinstance(tokens, torch.Tensor):  # a tensor is read at the end of the step
            tokens = whole("tokens", tokens, 0)
        self._tokens = self._tokens + tokens
        loss = output.get("loss") if isinstance(output, Mapping) else None
        if isinstance(loss, torch.Tensor) and loss.numel() == 1:
            # With `num_items_in_batch` the model divided by the tokens of the whole step, else by its own.
            share = kwargs.get("num_items_in_batch")
            total = loss.detach().float() * (tokens if share is None else share)
            self._loss = total if self._loss is None else self._loss + total

    def take(self) -> tuple[int, torch.Tensor | None]:
        """Tokens since the last call, and their mean loss (nats per token; None if the model returned none)."""
        tokens, total = whole("tokens", self._tokens, 0), self._loss
        self._tokens, self._loss = 0, None
        return tokens, None if total is None else total / max(1, tokens)

    def remove(self) -> None:
        self._handle.remove()


def _by_name(module: torch.nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Mapping[str, Any]:
    """What a model was called with, however it was: one batch as a mapping, or in order."""
    if not args:
        return kwargs
    bound = inspect.signature(module.forward).bind_partial(*args, **kwargs).arguments
    named: dict[str, Any] = {}
    for name, value in bound.items():
        if isinstance(value, tuple):  # *args
            named |= {f"{name}{place}": entry for place, entry in enumerate(value)}
        else:
            named[name] = value
    for value in list(named.values()):
        if isinstance(value, Mapping):
            named = {**value, **named}
    return named
