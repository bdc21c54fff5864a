"""Checks that a trainer has what the integrations attach to. The tests run the oldest and the newest release."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass
from inspect import getattr_static
from typing import Any

from anabranch._version import VERSION
from anabranch.errors import UsageError

log = logging.getLogger("anabranch.worker")

_MISSING = object()


@dataclass(frozen=True)
class Library:
    """The range of a trainer library's tested versions, and the attributes that Anabranch needs in it.

    `attributes` maps the path from the trainer to an object to the names that we wrap, set or read on it.
    """

    oldest: tuple[int, int]
    newest: tuple[int, int]
    attributes: Mapping[str, str]


SUPPORTED = {
    "transformers": Library(
        oldest=(4, 56),
        newest=(5, 27),
        attributes={
            "": """
                _load_best_model _prepare_inputs _save_checkpoint _wrap_model compute_loss compute_loss_func
                compute_loss_context_manager control current_flos evaluate evaluation_loop get_batch_samples
                hp_search_backend is_in_train log lr_scheduler model model_wrapped optimizer prediction_step
                preprocess_logits_for_metrics save_model training_step
            """,
            "accelerator": """
                clip_grad_norm_ mixed_precision no_sync optimizer_step_was_skipped sync_gradients unwrap_model
                wait_for_everyone
            """,
            "args": """
                auto_find_batch_size data_seed eval_delay eval_steps eval_strategy gradient_accumulation_steps
                greater_is_better include_for_metrics load_best_model_at_end max_grad_norm max_steps
                metric_for_best_model n_gpu prediction_loss_only save_strategy save_total_limit seed should_save tf32
                use_liger_kernel
            """,
            "callback_handler": "call_event callbacks eval_dataloader on_pre_optimizer_step train_dataloader",
            "control": "should_epoch_stop should_evaluate should_log should_save should_training_stop",
            "state": """
                best_global_step best_metric best_model_checkpoint epoch eval_steps global_step log_history max_steps
                num_input_tokens_seen save_steps
            """,
        },
    ),
    "lightning": Library(
        oldest=(2, 5),
        newest=(2, 6),
        attributes={
            "": """
                _loggers accumulate_grad_batches callback_metrics checkpoint_callbacks lr_scheduler_configs
                received_sigterm save_checkpoint should_stop
            """,
            "_checkpoint_connector": "dump_checkpoint",
            "fit_loop": """
                _can_stop_early _combined_loader _data_fetcher epoch_progress max_batches min_epochs on_iteration_done
                on_run_end restarted_mid_epoch
            """,
            "fit_loop.epoch_loop": """
                _batches_that_stepped _build_kwargs _num_ready_batches_reached advance batch_idx min_steps
                on_advance_end on_iteration_done reset run update_lr_schedulers
            """,
            "fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step": "increment_by",
            "fit_loop.epoch_loop.batch_progress": "current increment_by is_last_batch total",
            "fit_loop.epoch_loop.manual_optimization.optim_step_progress": "increment_by",
            "fit_loop.epoch_loop.val_loop": """
                _build_kwargs _build_step_args_from_hook_kwargs _combined_loader _evaluation_step _is_sequential
                _max_batches _on_evaluation_epoch_end _results num_dataloaders on_iteration_done reset restarting run
                setup_data skip
            """,
            "lightning_module": "_on_before_batch_transfer hparams_initial optimizer_step optimizer_zero_grad",
            "precision_plugin": "convert_input train_step_context val_step_context",
            "strategy": "backward batch_to_device checkpoint_io save_checkpoint training_step validation_step",
        },
    ),
}


def check_library(name: str, version: str, trainer: Any) -> None:
    """Refuse an older release. Warn about a new major version, and about a trainer that lacks an attribute."""
    library = SUPPORTED[name]
    found = tuple(map(int, re.findall(r"\d+", version)[:2]))
    span = " to ".join(".".join(map(str, version)) for version in (library.oldest, library.newest))
    if found < library.oldest:
        raise UsageError(f"{name} {version} cannot share a job: install a release from {span}")
    missing = _missing_attributes(trainer, library)
    if missing:
        log.warning(
            "the Trainer of %s %s lacks %s, which Anabranch %s uses: install a release from %s, or compare the "
            "result of a short job with the script run alone",
            name,
            version,
            ", ".join(missing),
            VERSION,
            span,
        )
    elif found[0] > library.newest[0]:
        log.warning(
            "%s %s is a newer major version than Anabranch %s was tested with (%s): compare the result of a short "
            "job with the script run alone",
            name,
            version,
            VERSION,
            span,
        )


def _missing_attributes(trainer: Any, library: Library) -> list[str]:
    missing = []
    for path, names in library.attributes.items():
        owner = trainer
        for step in filter(None, path.split(".")):
            owner = getattr(owner, step, _MISSING)
        if owner is _MISSING:
            missing.append(path)
        else:
            missing += [f"{path}.{name}".lstrip(".") for name in names.split() if not _has(owner, name)]
    return missing


def _has(owner: Any, name: str) -> bool:
    """A property is not evaluated, because it may load data or need a later stage of the training."""
    return getattr_static(owner, name, _MISSING) is not _MISSING or hasattr(owner, name)


def refuse_deepspeed(args: Any) -> None:
    """`accelerate launch` configures it through the environment, which sets only the Trainer's plugin."""
    if args.deepspeed:
        setting = f"deepspeed = {args.deepspeed!r}: it must be empty"
        remedy = "Leave it out"
    elif getattr(args, "deepspeed_plugin", None) is not None:
        setting = "Accelerate's configuration has distributed_type: DEEPSPEED, which is not possible"
        remedy = "Choose NO or MULTI_GPU there"
    else:
        return
    raise UsageError(
        f"{setting}, because DeepSpeed keeps the parameters where a run cannot synchronize them. {remedy}. "
        "Each GPU then holds the whole model and optimizer, and the Trainer's own arguments replace DeepSpeed's "
        "settings for the optimizer, schedule, clipping and precision. If the model no longer fits, use FSDP2 "
        "(fsdp = True, or fsdp_version: 2)"
    )
