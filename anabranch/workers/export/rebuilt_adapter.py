"""Exports adapters other than plain LoRA by rebuilding the model with PEFT, which then saves or merges them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from anabranch.errors import CheckpointError
from anabranch.model import Float32
from anabranch.workers.export.adapter_checks import has_trained_rows, unexportable, unsupported_method
from anabranch.workers.export.adapters import PREFIX
from anabranch.workers.export.base_model import Base


def rebuild(base: Base, kept: Mapping[str, Any], tensors: Mapping[str, Float32], *, merging: bool) -> Any:
    """Return a `PeftModel` with the trained `tensors`. `kept` holds the run's adapter configs by name."""
    import torch

    trained = {name: kept[name] for name in kept if any(name in key.split(".") for key in tensors)} or kept
    if merging and len(trained) > 1:
        raise CheckpointError(f"several adapters ({', '.join(trained)}) do not merge into one model: use --format hf")
    original = {id(parameter) for parameter in base.model.parameters()}
    model = _wrap(base, trained)
    targets = model.state_dict(keep_vars=True)
    saved = {name for name, tensor in targets.items() if tensor.requires_grad or id(tensor) not in original}
    model.requires_grad_(False)
    for key, array in tensors.items():
        name = key if key in targets else PREFIX + key  # Injected adapters have no prefix.
        if name not in targets or targets[name].shape != array.shape:
            raise CheckpointError(f"{key!r} does not fit {base.name}: name the run's base model with --config")
        if name not in saved and not merging:
            raise CheckpointError(f"{key!r} was trained, but PEFT would not save it: use --format merged")
        targets[name].detach().copy_(torch.from_numpy(array))
        targets[name].requires_grad_(isinstance(targets[name], torch.nn.Parameter))
    reason = unexportable(model)
    if reason:
        raise CheckpointError(f"{reason}: use --format safetensors")
    base.check_added_tokens(lambda _, table: has_trained_rows(table, base.added_tokens))
    return model.eval()


def _wrap(base: Base, configs: Mapping[str, Any]) -> Any:
    """Return a `PeftModel` of the base model with a new adapter for each stored config."""
    import peft

    model: Any = None
    for name, stored in configs.items():
        settings = {
            **stored,
            "base_model_name_or_path": base.name,
            "revision": base.revision,
            "inference_mode": False,
        }
        if "prompt_tuning_init" in settings:  # Other values load a tokenizer or a file that a worker has named.
            settings["prompt_tuning_init"] = "RANDOM"
            settings["tokenizer_kwargs"] = None
        reason = unsupported_method(name, settings.get("peft_type"))
        if reason:
            raise CheckpointError(f"{reason}: use --format safetensors")
        try:
            config = peft.get_peft_config(settings)
            if model is None:
                model = peft.get_peft_model(base.model, config, adapter_name=name)
            else:
                model.add_adapter(name, config)
        except (KeyError, TypeError, ValueError) as error:
            raise CheckpointError(
                f"peft {peft.__version__} cannot rebuild adapter {name!r} ({error!s:.200}): install the workers' "
                "version, or use --format safetensors"
            ) from error
    return model


def write_rebuilt(out: Path, model: Any) -> None:
    """Write a PEFT folder. Several adapters get a subfolder each, except the one named `default`."""
    model.save_pretrained(out, save_embedding_layers=False)
    (out / "README.md").unlink(missing_ok=True)  # It is an empty model card.
    entries = list(out.iterdir())
    if len(entries) == 1 and entries[0].is_dir():
        for path in list(entries[0].iterdir()):
            path.rename(out / path.name)
        entries[0].rmdir()
