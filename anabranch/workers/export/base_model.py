"""Loads the base model that a run's adapters were trained on."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from anabranch.errors import UsageError

log = logging.getLogger("anabranch.export")


@dataclass(frozen=True)
class Base:
    """`model` is in float32 and has the run's vocabulary size. `dtype` is the one in its files."""

    model: Any
    name: str
    revision: str | None
    dtype: Any
    added_tokens: range

    def check_added_tokens(self, is_trained: Callable[[str, Any], bool]) -> None:
        """Raise `UsageError` unless `is_trained(name, table)` holds for each table with new, random rows."""
        if not (added := self.added_tokens):
            return
        tables = self.model.get_input_embeddings(), self.model.get_output_embeddings()
        for name, module in self.model.named_modules():
            if module in tables and not is_trained(name, module):
                raise UsageError(
                    f"the run has {added.stop:,} tokens and the base model {added.start:,}, but {name} is frozen, so "
                    "the checkpoint lacks its new rows: save the resized base model and name its folder with --config"
                )


def load_base(name: str | None, revision: str | None, architecture: Mapping[str, Any]) -> Base:
    """Load a folder or hub model as the class, and with the labels and tokens, of the run's `architecture`."""
    if not name:
        raise UsageError("the base model of these adapters is unknown: name its folder with --config")
    import transformers

    kind = getattr(transformers, next(iter(architecture.get("architectures") or ()), ""), None)
    kind = kind or transformers.AutoModelForCausalLM
    try:
        model = kind.from_pretrained(name, revision=revision, dtype="auto", **_head(architecture))
    except (OSError, ValueError) as error:
        raise UsageError(f"{name}: transformers cannot load it: {error!s:.300}; name it with --config") from None
    if getattr(model, "is_quantized", False):
        log.info("%s is quantized, and the export keeps its rounding error; name the original with --config", name)
        model = model.dequantize()
    size = architecture.get("vocab_size") or 0
    before = getattr(model.config, "vocab_size", size)
    if size not in (0, before):
        model.resize_token_embeddings(size, mean_resizing=False)
    dtype = model.dtype
    return Base(model.float(), name, revision, dtype, range(before, size))


def _head(architecture: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that a classifier adds to the config of its base model."""
    found = {key: architecture[key] for key in ("label2id", "pad_token_id") if architecture.get(key) is not None}
    if labels := architecture.get("id2label"):
        found["id2label"] = {int(number): label for number, label in labels.items()}
    return found
