"""PyTorch Lightning: one callback joins its training to a run.

    with AnabranchCallback(url) as callback:
        Trainer(max_steps=1000, callbacks=[callback]).fit(module, loader)

The session joins when training begins, and adopts the global model. Each step of the optimizer is one for the run,
with all batches of `accumulate_grad_batches`. When the run stops, the Trainer stops; at the end of training a last
contribution is made and the latest global model is loaded. Each worker gets its own data order and dropout masks
(`workers/data_order.py`).

What travels is the model that the module holds (`self.model = …`), under the names that it has without Lightning; or
the module itself, if that trains more than one.

*Tokens* are labels other than -100 where a batch has `labels`, else its attention mask, else `input_ids`, else
examples. Pass `tokens` to count otherwise. *Loss* is what `training_step` returned.

Refused with `UsageError`: several optimizers, and strategies that shard the model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from pytorch_lightning import Callback  # the package `lightning` has it, too

from anabranch.errors import UsageError
from anabranch.queue.client.url import RunUrl
from anabranch.workers import data_order
from anabranch.workers.arguments import whole
from anabranch.workers.integrations.membership import Membership
from anabranch.workers.integrations.predictions import Count, predictions
from anabranch.workers.member.final_model import FINAL_S
from anabranch.workers.model.optimizer_copies import OnAdopt

_SHARDED = ("fsdp", "deepspeed", "model_parallel", "modelparallel")


class AnabranchCallback(Membership, Callback):
    """One worker's part in a run, for `Trainer(callbacks=[...])`, and a context manager (`Membership`)."""

    def __init__(
        self,
        url: str | RunUrl | None,
        *,
        name: str | None = None,
        label: str = "",
        duty: float = 1.0,
        warm_start: bool = False,
        tokens: Callable[[Any], Count] | None = None,
        on_adopt: OnAdopt | None = None,
        reseed: bool = True,
        final_s: float = FINAL_S,
    ) -> None:
        """`tokens`: from a batch how many tokens it trains on, at least 0. Others: see `Membership`."""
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
        self._tokens = tokens
        self._count: Callable[[Any], Count] = len
        self._seen: Count = 0  # since the optimizer's last step
        self._steps = 0
        self._loaders: Any = None  # the CombinedLoader that was prepared last

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Join, after a checkpoint to resume from was loaded."""
        self._leave("training began anew", contribute=False)
        if len(trainer.optimizers) != 1:
            raise UsageError(f"{len(trainer.optimizers)} optimizers: a run needs a module with one")
        strategy = type(trainer.strategy).__name__
        if any(name in strategy.lower() for name in _SHARDED):
            raise UsageError(f"strategy {strategy} shards the model, which a run cannot synchronize yet: use ddp")
        model = _model_of(pl_module)
        self._count = self._tokens or _by_name(model)
        self._seen, self._steps = 0, trainer.global_step
        if self._join(model, trainer.optimizers[0]).stopped:
            trainer.should_stop = True
        self._prepare_loaders(trainer.fit_loop, data_order.reseed)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        """With `reload_dataloaders_every_n_epochs`, new loaders come with the script's own seeds."""
        if trainer.fit_loop._combined_loader is not self._loaders:
            self._prepare_loaders(trainer.fit_loop, data_order.reseed_loader)

    def _prepare_loaders(self, loop: Any, reseed: Callable[[object, int], bool]) -> None:
        self._loaders = loop._combined_loader
        self._report_dataset_size(self._loaders.flattened)
        if self._reseed and self.session is not None:
            changed = [reseed(loader, self.session.data_seed) for loader in self._loaders.flattened]
            if any(changed):
                iter(loop._data_fetcher)  # Lightning has begun to prefetch in the old order, and has no public reset

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        """A step boundary, if the optimizer made a step."""
        if self.session is None:
            return
        self._seen = self._seen + self._count(batch)
        if trainer.global_step == self._steps:
            return  # gradients are accumulated
        tokens, self._seen, self._steps = whole("tokens", self._seen, 0), 0, trainer.global_step
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, torch.Tensor):
            loss = loss * trainer.accumulate_grad_batches  # Lightning has divided it by that
        self.session.step(max(1, tokens), loss if isinstance(loss, torch.Tensor) else None)
        if self.session.stopped:
            trainer.should_stop = True

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Leave with a last contribution, and load the latest global model."""
        self._end()


def _model_of(module: torch.nn.Module) -> torch.nn.Module:
    """The model that a module holds, if it trains nothing else: then names are those of members without Lightning."""
    own = any(parameter.requires_grad for parameter in module.parameters(recurse=False))
    trained = [child for child in module.children() if any(p.requires_grad for p in child.parameters())]
    return trained[0] if len(trained) == 1 and not own else module


def _by_name(model: torch.nn.Module) -> Callable[[Any], Count]:
    """How to count in a batch, which may be a mapping, several tensors, or one."""
    count = predictions(model)

    def counted(batch: Any) -> Count:
        if isinstance(batch, Mapping):
            return count(batch)
        parts = batch if isinstance(batch, list | tuple) else [batch]
        return count({str(place): part for place, part in enumerate(parts)})

    return counted
