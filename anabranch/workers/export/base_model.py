"""Loads the base model that a run's adapters were trained on."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from anabranch.errors import CheckpointError, UsageError
from anabranch.workers.export.adapters import PREFIX

log = logging.getLogger("anabranch.export")

_OF_FILES = ("dtype", "torch_dtype", "quantization_config", "use_cache")  # A worker chooses these for itself.


@dataclass(frozen=True)
class Base:
    """The base model of a run's adapters, in float32 and with the run's vocabulary size. `dtype` is its files'."""

    model: Any
    name: str
    revision: str | None
    dtype: Any
    added_tokens: range
    has_tokenizer: bool  # whether the run has stored the tokenizer of training

    def check_added_tokens(self, is_trained: Callable[[str, Any], bool]) -> None:
        """Raise `UsageError` unless `is_trained(name, table)` holds for each table with new, random rows."""
        added = self.added_tokens
        if not added:
            return
        tables = self.model.get_input_embeddings(), self.model.get_output_embeddings()
        for name, module in self.model.named_modules():
            if module in tables and not is_trained(name, module):
                raise UsageError(
                    f"the run has {added.stop:,} tokens and the base model {added.start:,}, but {name} is frozen, so "
                    "the checkpoint lacks its new rows: save the resized base model and name its folder with --config"
                )


def load_base(
    name: str | None,
    revision: str | None,
    description: Mapping[str, Any],
    trained: Collection[str],
    of_base: Mapping[str, NDArray[Any]],
) -> Base:
    """Load a folder or hub model with the class and configuration that the run trained. `trained` names the adapter's
    tensors, and `of_base` holds those of the base model that the run synchronized."""
    if not name:
        raise UsageError("the base model of these adapters is unknown: name its folder with --config")
    import transformers

    architecture = description.get("architecture") or {}
    kind = getattr(transformers, next(iter(architecture.get("architectures") or ()), ""), None)
    kind = kind or transformers.AutoModelForCausalLM
    try:
        config, size = _config(name, revision, architecture)
        model, absent = _load(kind, name, config=config, revision=revision, dtype="auto")
    except (OSError, ValueError) as error:
        raise UsageError(f"{name}: transformers cannot load it: {error!s:.300}; name it with --config") from None
    if getattr(model, "is_quantized", False):
        log.info("%s is quantized, and the export keeps its rounding error; name the original with --config", name)
        model = model.dequantize()
    before = getattr(model.config.get_text_config(), "vocab_size", size)
    if size not in (0, before):
        model.resize_token_embeddings(size, mean_resizing=False)
    dtype = model.dtype
    _check_absent(name, absent, {_name_in_base(key) for key in (*trained, *of_base)})
    _fill(model.float(), name, of_base)
    _compare(model, name, description, of_base)
    return Base(model, name, revision, dtype, range(before, size), "vocabulary" in description)


def _config(name: str, revision: str | None, architecture: Mapping[str, Any]) -> tuple[Any, int]:
    """Return the config of training with the published vocabulary size, and the size in training (0 if unknown)."""
    import transformers

    published = transformers.AutoConfig.from_pretrained(name, revision=revision, trust_remote_code=False)
    if architecture.get("model_type") not in transformers.CONFIG_MAPPING:
        return published, architecture.get("vocab_size") or 0
    stored = published.to_dict()
    settings = {key: value for key, value in architecture.items() if key not in _OF_FILES}
    settings |= {key: stored[key] for key in _OF_FILES if key in stored}
    config = transformers.CONFIG_MAPPING[architecture["model_type"]].from_dict(deepcopy(settings))
    size = getattr(config.get_text_config(), "vocab_size", 0)
    if size:
        config.get_text_config().vocab_size = getattr(published.get_text_config(), "vocab_size", size)
    return config, size


def _load(kind: Any, name: str | Path, **options: Any) -> tuple[Any, dict[str, bool]]:
    """Return the model, and for each tensor that its files did not provide, whether they have it in another shape."""
    model, report = kind.from_pretrained(name, ignore_mismatched_sizes=True, output_loading_info=True, **options)
    reshaped = {key if isinstance(key, str) else key[0] for key in report["mismatched_keys"]}
    return model, {key: key in reshaped for key in sorted({*report["missing_keys"], *reshaped})}


def published_tensors(model: Any, folder: Path, needed: Collection[str] = ()) -> dict[str, NDArray[Any]]:
    """Load a base model as the class and with the config of `model`. Tensors that its files lack are left out, except
    for those that are `needed`."""
    config = deepcopy(model.config)
    vars(config).pop("quantization_config", None)
    loaded, absent = _load(type(model), folder, config=config, dtype="float32")
    _check_absent(str(folder), {name: absent[name] for name in absent if name in needed}, ())
    return {name: t.numpy() for name, t in loaded.state_dict().items() if name not in absent or name in needed}


def _name_in_base(name: str) -> str:
    return re.sub(r"\.(base_layer|original_module|modules_to_save\.[^.]+)(?=\.)", "", name.removeprefix(PREFIX))


def _check_absent(base: str, absent: Mapping[str, bool], supplied: Collection[str]) -> None:
    """Check the tensors that neither the base model nor the checkpoint supplies.

    `absent` tells for each whether the base model has it in another shape, which is an error. Others get a warning.
    """
    lacking = [name for name in absent if name not in supplied]
    reshaped = [name for name in lacking if absent[name]]
    if reshaped:
        raise UsageError(
            f"{base} has {reshaped[0]!r} in another shape than the run: name the run's base model with --config"
        )
    if lacking:
        log.warning(
            "neither %s nor the checkpoint has %r (one of %d tensors), so the export has new random values for it",
            base,
            lacking[0],
            len(lacking),
        )


def _fill(model: Any, base: str, tensors: Mapping[str, NDArray[Any]]) -> None:
    import torch

    targets = model.state_dict()
    for name, array in tensors.items():
        target = targets.get(_name_in_base(name))
        if target is None or target.shape != array.shape:
            raise CheckpointError(f"{name!r} does not fit {base}: name the run's base model with --config")
        target.copy_(torch.from_numpy(array))


def _compare(model: Any, base: str, description: Mapping[str, Any], replaced: Collection[str]) -> None:
    """Warn if the base model is not the one that the workers had."""
    from anabranch.workers.model.fingerprint import beyond_quantization, distances

    prefix = description.get("prefix", "")
    named = dict(model.named_parameters())
    frozen = {name.removeprefix(prefix): samples for name, samples in description.get("frozen", {}).items()}
    theirs = {_name_in_base(name): samples for name, samples in frozen.items() if name not in replaced}
    other = [name for name, distance in distances(named, theirs) if beyond_quantization(named[name], distance)]
    if other:
        log.warning("%r of %s differs from training: name the run's base model with --config", other[0], base)
