"""Exports LoRA adapters as one GGUF file, which llama.cpp and Ollama load alongside the base model."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from anabranch.errors import UsageError
from anabranch.model import Float32
from anabranch.workers.export.adapters import scale_of

FILE = "adapter.gguf"
LLAMAS = ("llama", "mistral")  # kinds of models that GGUF calls llama
_LORA = re.compile(r"base_model\.model\.(.+)\.lora_([AB])\.weight")


def write_gguf(path: Path, tensors: Mapping[str, Float32], described: Mapping[str, Any], base: Path) -> None:
    """Write the output of `adapter_of` for the model in folder `base`. Raises `UsageError` if GGUF cannot hold it."""
    try:
        import gguf
    except ImportError:
        raise UsageError("--format gguf needs gguf: pip install gguf") from None
    try:
        config = json.loads((base / "config.json").read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise UsageError(f"{base}/config.json, of the base model, cannot be read: {error}") from None
    if config.get("model_type") not in LLAMAS:
        raise UsageError(
            f"--format gguf is for {' and '.join(LLAMAS)} models, and this one is {config.get('model_type')!r}: use "
            "--format hf, and convert_lora_to_gguf.py of llama.cpp"
        )
    queries = config["num_attention_heads"]
    turned = {"q_proj": queries, "k_proj": config.get("num_key_value_heads") or queries}  # null: as many
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    alpha = float(described["lora_alpha"])
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_string("general.type", "adapter")
    writer.add_string("adapter.type", "lora")
    writer.add_float32("adapter.lora.alpha", alpha)
    for name, array in tensors.items():
        found = _LORA.fullmatch(name)
        known = names.get_name(f"{found[1]}.weight", (".weight",)) if found is not None else None
        if found is None or known is None:
            raise UsageError(f"--format gguf: llama.cpp has no name for {name}: use --format hf")
        value = array
        if found[2] == "B":
            rank = array.shape[1]
            theirs = alpha / rank if alpha else 1.0  # llama.cpp knows no other scale
            value = array * np.float32(scale_of(described, found[1], rank) / theirs)
            if (heads := turned.get(found[1].rpartition(".")[2])) is not None:
                value = _turned(value, heads)
        weight = known if known.endswith(".weight") else f"{known}.weight"
        writer.add_tensor(f"{weight}.lora_{found[2].lower()}", np.ascontiguousarray(value, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _turned(rows: Float32, heads: int) -> Float32:
    """Permute query or key rows into GGUF's order, which interleaves the two halves of each head."""
    halves = rows.reshape(heads, 2, rows.shape[0] // heads // 2, *rows.shape[1:])
    turned: Float32 = halves.swapaxes(1, 2).reshape(rows.shape)
    return turned
