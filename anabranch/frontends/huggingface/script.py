"""Describes what a Hugging Face `Trainer` is about to train."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

from anabranch.frontends.huggingface.own_seed import has_own_seed
from anabranch.frontends.huggingface.trl_generation import groups_of, shares_generations
from anabranch.frontends.trainers.independence import trainer_independence
from anabranch.hook.options import with_launch_options
from anabranch.identity.configuration import configuration_of
from anabranch.identity.script import Script
from anabranch.inspection.captured_values import is_own_class
from anabranch.workers.common.patching import replace

# The outline has these under other names, which do not depend on the release of transformers.
_DESCRIBED = ("learning_rate", "weight_decay", "warmup_steps", "warmup_ratio", "max_steps", "num_train_epochs")
_COMPARED = ("lr_scheduler_type", "max_grad_norm", "label_smoothing_factor", "neftune_noise_alpha")


def script_of(trainer: Any, own_data: bool) -> Script:
    from transformers import Trainer, TrainingArguments

    args = trainer.args
    loader = trainer.callback_handler.train_dataloader
    options = _options(args)
    # The options of a derived trainer, such as DPO's beta, define its loss.
    usual = {field.name for field in fields(TrainingArguments)}
    shown = {name: text for name, text in options.items() if name not in usual and text != "None" and text[:1] != "#"}
    warmup = {"warmup": f"{max(args.warmup_steps or 0, getattr(args, 'warmup_ratio', None) or 0):g}"}
    seed = args.seed if args.data_seed is None else args.data_seed
    divisible = trainer_independence(trainer, loader, partial(_loss, trainer))
    # Trainers that prepare their inputs themselves generate them, which takes long and may involve a server.
    generates = type(trainer)._prepare_inputs is not Trainer._prepare_inputs
    has_own_step = any(is_own_class(kind) and "training_step" in vars(kind) for kind in type(trainer).__mro__)
    return Script(
        loader,
        trainer.state.max_steps,
        args.gradient_accumulation_steps,
        divisible=divisible,
        has_standard_loss=divisible is True,
        has_own_step=has_own_step or generates,
        whole_steps=shares_generations(args),
        groups=groups_of(trainer, loader),
        own_data=with_launch_options(own_data=own_data)["own_data"],
        seed=seed % 2**31,
        start=trainer.state.global_step,
        settings=_settings(args),
        strict=True,
        uploads_to=f"{args.push_to_hub} {args.hub_model_id}",
        seeds_its_model=has_own_seed(trainer),
        devices=max(1, args.n_gpu),
        options=shown | warmup,
        configuration=options,
        local={"output": Path(args.output_dir or "").name, "logging": args.logging_steps},
        precision=f"{trainer.accelerator.mixed_precision} {args.tf32} {args.use_liger_kernel}",
        adapts_batch=args.auto_find_batch_size,
        holds={"the trainer": trainer},
        loss=None if generates else partial(_loss, trainer),
    )


def _settings(args: Any) -> dict[str, str]:
    settings = {}
    for name in _COMPARED:
        value = getattr(args, name, None)
        settings[name] = str(getattr(value, "value", value))  # Some of them are enums.
    settings["weight decay"] = f"{args.weight_decay:g}"
    return settings


def _options(args: Any) -> dict[str, str]:
    names = [field.name for field in fields(args) if field.name not in _DESCRIBED]
    options = configuration_of({name: getattr(args, name, None) for name in names})
    options["optim"] = options["optim"].removesuffix("_fused")  # The default depends on the release of torch.
    if args.metric_for_best_model:  # Evaluations then decide on the best model, a stop or a plateau.
        options |= configuration_of(
            {"the interval of evaluations": (args.eval_strategy, args.eval_steps, args.eval_delay)}
        )
    return options


def _loss(trainer: Any, batch: Any) -> Any:
    with ExitStack() as stack, trainer.compute_loss_context_manager():
        replace(stack, trainer, "log", lambda *_, **__: None)
        return trainer.compute_loss(trainer.model, trainer._prepare_inputs(batch))
