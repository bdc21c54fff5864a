"""Exports LoRA adapters in PEFT's folder format."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from anabranch.errors import CheckpointError, UsageError
from anabranch.model import Float32
from anabranch.workers.model.adapter_guards import changes_base

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
PREFIX = "base_model.model."  # added to every name by PEFT's wrapper
_LORA = re.compile(
    re.escape(PREFIX) + r"(?P<module>.+)\.(?:lora_(?P<part>A|B|magnitude_vector)\.(?P<adapter>[^.]+)\.weight"
    r"|lora_(?P<embedding>embedding_[AB])\.(?P<adapter_of_embedding>[^.]+)"
    r"|modules_to_save\.(?P<adapter_of_whole>[^.]+)\.(?P<whole>.+))"
)


def is_adapter(tensors: Mapping[str, Float32]) -> bool:
    """Whether the tensors are a PEFT adapter rather than a full model."""
    return any(_LORA.fullmatch(name) for name in tensors)


def is_plain_lora(names: Iterable[str]) -> bool:
    """Whether these are the tensors of one LoRA adapter, which is exported without loading its base model."""
    matches = [_LORA.fullmatch(name) for name in names]
    return all(matches) and len({_adapter_name(match.groupdict()) for match in matches if match}) == 1


def _adapter_name(match: Mapping[str, str]) -> str:
    return match["adapter"] or match["adapter_of_embedding"] or match["adapter_of_whole"]


def adapter_of(
    tensors: Mapping[str, Float32],
    task: Mapping[str, Any],
    config: Path | None,
    kept: Mapping[str, Any] | None = None,
) -> tuple[dict[str, Float32], dict[str, Any]]:
    """Return the tensors and config for PEFT's `from_pretrained`.

    `config` is an adapter_config.json, its folder, or the base model's folder. `kept` holds the configs stored in the
    run, if any. Without either, ranks and modules come from the tensors and the scale from the `hf` task's
    options. Raises `CheckpointError` for unsupported or mismatched tensors, and `UsageError` if the scale is unknown.
    """
    found = {name: _LORA.fullmatch(name) for name in tensors}
    matches = {name: match.groupdict() for name, match in found.items() if match is not None}
    for match in matches.values():
        match["adapter"] = _adapter_name(match)
    others = sorted(found.keys() - matches.keys())
    if others:
        raise CheckpointError(
            f"{others[0]!r} (one of {len(others)}) is not a plain LoRA weight: use "
            "--format safetensors, and load it with PEFT's set_peft_model_state_dict"
        )
    adapters = sorted({match["adapter"] for match in matches.values()})
    if len(adapters) > 1:
        raise CheckpointError(
            f"several adapters ({', '.join(adapters)}) do not fit in one folder: use --format safetensors"
        )
    first = ("A", "embedding_A")
    second = ("B", "embedding_B")
    part_of = {name: match["part"] or match["embedding"] for name, match in matches.items()}
    ranks = {match["module"]: tensors[name].shape[0] for name, match in matches.items() if part_of[name] in first}
    halves = {match["module"] for name, match in matches.items() if part_of[name] in second}
    odd = sorted(halves ^ ranks.keys())
    if odd:
        raise CheckpointError(
            f"only one half of the adapter of {odd[0]} (one of {len(odd)}) was trained, and checkpoints omit the "
            "frozen half: use --format safetensors"
        )
    dora = "magnitude_vector" in part_of.values()
    declared = _declared(config, (kept or {}).get(adapters[0]) if adapters else None)
    plain = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "target_modules": sorted(ranks),
        "bias": "none",
        **_scale_and_base(task, config, declared),
        "inference_mode": True,
    }
    described = {"r": max(ranks.values(), default=0), **plain, **({"use_dora": True} if dora else {})}
    described["init_lora_weights"] = True  # irrelevant, since the weights are loaded
    whole = {match["module"] for match in matches.values() if match["whole"]}
    _describe_whole(described, whole)
    _check_described(ranks, described, declared, dora=dora)
    renamed = {}
    for name, match in matches.items():
        plain_name = match["whole"] or f"lora_{part_of[name]}" + (".weight" if match["part"] in ("A", "B") else "")
        renamed[f"{PREFIX}{match['module']}.{plain_name}"] = tensors[name]
    return renamed, described


def _describe_whole(described: dict[str, Any], modules: set[str]) -> None:
    """Modules that were trained as a whole (`modules_to_save`) must be named, or PEFT leaves them out."""
    named = list(described.get("modules_to_save") or ())
    for module in sorted(modules):
        if not any(module == name or module.endswith(f".{name}") for name in named):
            named.append(module.rpartition(".")[2])
    if named:
        described["modules_to_save"] = named


def _declared(config: Path | None, kept: object) -> dict[str, Any]:
    """Return the PEFT config from `config`, or else the one stored in the run, or {}."""
    path = _adapter_config(config)
    if path is not None:
        return _read(path)
    if not isinstance(kept, dict):
        return {}
    return dict(kept)


def _adapter_config(config: Path | None) -> Path | None:
    path = config / ADAPTER_CONFIG if config is not None and config.is_dir() else config
    if path is not None and path.name == ADAPTER_CONFIG and path.is_file():
        return path
    return None


def _check_described(
    ranks: Mapping[str, int], described: Mapping[str, Any], declared: Mapping[str, Any], *, dora: bool
) -> None:
    """Raise `CheckpointError` unless the config matches the tensors."""
    kind = described["peft_type"]
    if kind != "LORA":
        raise CheckpointError(f"{ADAPTER_CONFIG}: peft_type is {kind!r}, the checkpoint has LoRA adapters")
    init = declared.get("init_lora_weights", True)
    if changes_base(init):
        raise CheckpointError(
            f"{ADAPTER_CONFIG}: init_lora_weights = {init!r} changed the base model, so these adapters are invalid "
            "on the original one: use --format safetensors, beside the base as it was trained on"
        )
    if declared and dora != bool(declared.get("use_dora", False)):
        raise CheckpointError(
            f"{ADAPTER_CONFIG}: use_dora is {declared.get('use_dora', False)}, the checkpoint has "
            f"{'' if dora else 'no '}magnitude vectors: name the config of the adapters that were trained"
        )
    for module, rank in sorted(ranks.items()):
        wanted = _by_pattern(described.get("rank_pattern") or {}, module, described["r"])
        if wanted != rank:
            raise CheckpointError(
                f"{module} has adapters of rank {rank}, the config has {wanted} (r and rank_pattern): name the "
                f"{ADAPTER_CONFIG} of the adapters that were trained with --config, or use --format safetensors"
            )


def _by_pattern(patterns: Mapping[str, int], module: str, otherwise: int) -> int:
    """The setting for a module, found as PEFT does: by the first pattern that the module's name ends with."""
    return next((n for key, n in patterns.items() if re.match(rf"(.*\.)?({key})$", module)), otherwise)


def scale_of(described: Mapping[str, Any], module: str, rank: int) -> float:
    """Return the scale that PEFT applies to a module's adapter."""
    alpha = _by_pattern(described.get("alpha_pattern") or {}, module, described["lora_alpha"])
    return float(alpha / (math.sqrt(rank) if described.get("use_rslora") else rank))


def base_of(task: Mapping[str, Any], config: Path | None, declared: Mapping[str, Any]) -> str | None:
    """Return the base model that `--config` names, or else the one in the adapter's config or the task."""
    if config is not None and _adapter_config(config) is None:
        return str(config if config.is_dir() else config.parent)
    of_task = task.get("options", {}).get("model")
    base: str | None = _declared(config, declared).get("base_model_name_or_path") or of_task
    return base


def _scale_and_base(task: Mapping[str, Any], config: Path | None, declared: Mapping[str, Any]) -> dict[str, Any]:
    """Complete an adapter's config with its base model. Raises `UsageError` if `lora_alpha` is unknown."""
    options = task.get("options", {})
    base = base_of(task, config, declared)
    if not declared and task.get("name") == "hf":
        declared = {"lora_alpha": options.get("lora_alpha", 16)}
    if "lora_alpha" not in declared:
        raise UsageError(
            "this run trained LoRA adapters, but their scale is unknown (lora_alpha): name the "
            f"{ADAPTER_CONFIG} that PEFT's save_pretrained wrote with --config, or use --format safetensors"
        )
    return {**declared, "base_model_name_or_path": base}


def _read(path: Path) -> dict[str, Any]:
    try:
        read: dict[str, Any] = json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UsageError(f"--config {path}: cannot be read: {error}") from None
    return read
