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
    """Write the whole model of the PEFT folder `adapter`, in files of that size at most, and the base's tokenizer, if
    it has one. `architecture`: its config.json, as far as it is known."""
    if base is None:
        raise UsageError("nothing says which base model these adapters belong to: name its folder with --config")
    import transformers
    from peft import PeftModel

    kind = getattr(transformers, next(iter(architecture.get("architectures") or ()), ""), None)
    kind = kind or transformers.AutoModelForCausalLM
    try:
        model = kind.from_pretrained(base, dtype="auto")
    except (OSError, ValueError) as error:
        raise UsageError(f"{base}: no model that transformers loads: {error!s:.300}; name it with --config") from None
    if getattr(model, "is_quantized", False):
        log.info("%s is in few bits: what it rounded away stays away; name the whole model with --config", base)
        model = model.dequantize()
    dtype = model.dtype  # added up in float32, and rounded once
    merged = PeftModel.from_pretrained(model.float(), adapter).merge_and_unload().to(dtype)
    merged.save_pretrained(out, max_shard_size=f"{max_shard_mb}MB")
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    except (OSError, ValueError):  # there is none
        return
    tokenizer.save_pretrained(out)
