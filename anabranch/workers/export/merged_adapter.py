"""`anabranch export --format merged`: adapters added to the base model that they were trained on."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from safetensors import safe_open

from anabranch.errors import UsageError
from anabranch.workers.export.adapters import ADAPTER_WEIGHTS

log = logging.getLogger("anabranch.export")


def write_merged(
    out: Path, adapter: Path, base: str | None, architecture: Mapping[str, Any], max_shard_mb: int
) -> None:
    """Write the base model with the PEFT folder `adapter` merged in, and its tokenizer if it has one."""
    if base is None:
        raise UsageError("the base model of these adapters is unknown: name its folder with --config")
    import transformers
    from peft import PeftModel

    kind = getattr(transformers, next(iter(architecture.get("architectures") or ()), ""), None)
    kind = kind or transformers.AutoModelForCausalLM
    try:
        model = kind.from_pretrained(base, dtype="auto")
    except (OSError, ValueError) as error:
        raise UsageError(f"{base}: transformers cannot load it: {error!s:.300}; name it with --config") from None
    if getattr(model, "is_quantized", False):
        log.info("%s is quantized, and the export keeps its rounding error; name the original with --config", base)
        model = model.dequantize()
    dtype = model.dtype  # added up in float32, and rounded once
    size = architecture.get("vocab_size")
    if resized := size not in (None, getattr(model.config, "vocab_size", size)):
        _resize(model, architecture["vocab_size"], adapter)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(tie_word_embeddings|tied)")  # `_untie` handles this
        adapted = PeftModel.from_pretrained(model.float(), adapter)
        _untie(model)
        merged = adapted.merge_and_unload().to(dtype)
    merged.save_pretrained(out, max_shard_size=f"{max_shard_mb}MB")
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    except (OSError, ValueError):  # there is none
        return
    tokenizer.save_pretrained(out)
    if resized and len(tokenizer) < architecture["vocab_size"]:
        log.warning("the base tokenizer lacks the added tokens: save the tokenizer used in training into the export")


def _resize(model: Any, size: int, adapter: Path) -> None:
    """Give the base model the run's vocabulary size, provided that the adapter has the values of any new rows."""
    before = model.config.vocab_size
    model.resize_token_embeddings(size, mean_resizing=False)
    with safe_open(adapter / ADAPTER_WEIGHTS, "np") as file:
        saved = set(file.keys())
    tables = model.get_input_embeddings(), model.get_output_embeddings()
    for name, module in model.named_modules():
        if size > before and module in tables and f"base_model.model.{name}.weight" not in saved:
            raise UsageError(
                f"the run has {size:,} tokens and the base model {before:,}, but {name} was frozen, so the "
                "checkpoint lacks its new rows: save the resized base model and name its folder with --config"
            )


def _untie(model: Any) -> None:
    """Give a tied head its own weights if it or the embeddings are adapted, since merging would change both."""
    embeddings, head = model.get_input_embeddings(), model.get_output_embeddings()
    adapted = any(type(module).__module__.startswith("peft.") for module in (embeddings, head))
    if adapted and head is not None and getattr(model.config, "tie_word_embeddings", False):
        for module in head.modules():
            for name, parameter in list(module.named_parameters(recurse=False)):
                setattr(module, name, deepcopy(parameter))
        model.config.tie_word_embeddings = False
