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
#: GGUF's architecture for each `model_type` of transformers.
ARCHITECTURES = {
    "llama": "llama",
    "mistral": "llama",
    "qwen2": "qwen2",
    "qwen3": "qwen3",
    "gemma": "gemma",
    "gemma2": "gemma2",
    "gemma3": "gemma3",
    "gemma3_text": "gemma3",
}
_LORA = re.compile(r"base_model\.model\.(.+)\.lora_([AB])\.weight")


def write_gguf(path: Path, tensors: Mapping[str, Float32], described: Mapping[str, Any], base: Path) -> None:
    """Write the output of `adapter_of` for the model in folder `base`. Raises `UsageError` if GGUF cannot hold it."""
    try:
        import gguf
    except ImportError:
        raise UsageError("--format gguf needs gguf: pip install gguf") from None
    architecture, config = _read_base(base)
    for key in ("layer_replication", "alora_invocation_tokens"):
        if described.get(key):
            raise UsageError(f"--format gguf does not support adapters with {key}: use --format hf")
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH[architecture.upper()], config["num_hidden_layers"])
    tied = config.get("tie_word_embeddings", architecture.startswith("gemma"))
    turned = _turned_heads(config) if architecture == "llama" else {}
    alpha = float(described["lora_alpha"])
    writer = gguf.GGUFWriter(path, architecture)
    writer.add_string("general.type", "adapter")
    writer.add_string("adapter.type", "lora")
    writer.add_float32("adapter.lora.alpha", alpha)
    for name, array in tensors.items():
        found = _LORA.fullmatch(name)
        if found and "vision_tower" in name and not tensors[name.replace(".lora_A.", ".lora_B.")].any():
            continue  # Training on text leaves the adapters of Gemma 3's image encoder without effect.
        if found:
            known = names.get_name(found[1].replace("language_model.", ""))
        else:
            known = None
        if found is None or known is None or (known == "output" and tied):
            raise UsageError(f"--format gguf: llama.cpp has no name for {name}: use --format hf or merged")
        value = array
        if found[2] == "B":
            rank = array.shape[1]
            theirs = alpha / rank if alpha else 1.0  # llama.cpp knows no other scale
            value = array * np.float32(scale_of(described, found[1], rank) / theirs)
            heads = turned.get(found[1].rpartition(".")[2])
            if heads is not None:
                value = _turned(value, heads)
        writer.add_tensor(f"{known}.weight.lora_{found[2].lower()}", np.ascontiguousarray(value, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _read_base(base: Path) -> tuple[str, dict[str, Any]]:
    """Return the base model's GGUF architecture, and the config of its text model."""
    try:
        config = json.loads((base / "config.json").read_bytes())
    except (OSError, ValueError) as error:
        raise UsageError(f"{base}/config.json, of the base model, cannot be read: {error}") from None
    kind = config.get("model_type")
    if kind not in ARCHITECTURES:
        raise UsageError(
            f"--format gguf is for {', '.join(ARCHITECTURES)} models, and this one is {kind!r}: use --format hf, and "
            "convert_lora_to_gguf.py of llama.cpp"
        )
    return ARCHITECTURES[kind], config.get("text_config", config)


def _turned_heads(config: Mapping[str, Any]) -> dict[str, int]:
    queries = config["num_attention_heads"]
    return {"q_proj": queries, "k_proj": config.get("num_key_value_heads") or queries}  # null: as many


def _turned(rows: Float32, heads: int) -> Float32:
    """Permute query or key rows into GGUF's order, which interleaves the two halves of each head."""
    halves = rows.reshape(heads, 2, rows.shape[0] // heads // 2, *rows.shape[1:])
    turned: Float32 = halves.swapaxes(1, 2).reshape(rows.shape)
    return turned
