"""`anabranch export --format merged`: adapters added to the base model that they were trained on."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError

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
    merged = PeftModel.from_pretrained(model.float(), adapter).merge_and_unload().to(dtype)
    merged.save_pretrained(out, max_shard_size=f"{max_shard_mb}MB")
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    except (OSError, ValueError):  # there is none
        return
    tokenizer.save_pretrained(out)
