"""Adapters for llama.cpp: its names, its order of rows, and what it cannot take is said."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest

from anabranch.errors import UsageError
from anabranch.workers.export.gguf_adapter import write_gguf

CONFIG = {"model_type": "llama", "num_attention_heads": 2, "num_key_value_heads": 1, "num_hidden_layers": 1}


def base(folder: Path, **changes: Any) -> Path:
    (folder / "config.json").write_text(json.dumps({**CONFIG, **changes}))
    return folder


def lora(module: str, rows: int) -> dict[str, Any]:
    """Every row of B holds its number."""
    name = f"base_model.model.model.layers.0.{module}"
    numbers = np.repeat(np.arange(rows, dtype=np.float32)[:, None], 2, axis=1)
    return {f"{name}.lora_A.weight": np.ones((2, 8), np.float32), f"{name}.lora_B.weight": numbers}


def test_tensors_have_llamas_names_and_order(tmp_path: Path) -> None:
    tensors = lora("self_attn.q_proj", 8) | lora("self_attn.k_proj", 4) | lora("mlp.up_proj", 4)
    write_gguf(tmp_path / "a.gguf", tensors, {"lora_alpha": 16}, base(tmp_path))
    read = gguf.GGUFReader(tmp_path / "a.gguf")
    found = {tensor.name: tensor.data for tensor in read.tensors}
    assert {name: list(data[:, 0]) for name, data in found.items() if name.endswith("lora_b")} == {
        "blk.0.attn_q.weight.lora_b": [0, 2, 1, 3, 4, 6, 5, 7],  # a head's halves take turns
        "blk.0.attn_k.weight.lora_b": [0, 2, 1, 3],
        "blk.0.ffn_up.weight.lora_b": [0, 1, 2, 3],
    }
    assert found["blk.0.attn_q.weight.lora_a"].shape == (2, 8)
    assert read.fields["adapter.lora.alpha"].contents() == 16
    assert read.fields["general.type"].contents() == "adapter"


def test_a_config_need_not_say_how_many_keys_there_are(tmp_path: Path) -> None:
    write_gguf(
        tmp_path / "a.gguf", lora("self_attn.k_proj", 8), {"lora_alpha": 16}, base(tmp_path, num_key_value_heads=None)
    )
    [_, keys] = gguf.GGUFReader(tmp_path / "a.gguf").tensors
    assert list(keys.data[:, 0]) == [0, 2, 1, 3, 4, 6, 5, 7], "as for queries"


@pytest.mark.parametrize(
    ("described", "factor"),
    [
        ({"lora_alpha": 16}, 1),
        ({"lora_alpha": 16, "use_rslora": True}, 2**0.5),
        ({"lora_alpha": 16, "alpha_pattern": {"up_proj": 4}}, 1 / 4),
        ({"lora_alpha": 0, "alpha_pattern": {"up_proj": 4}}, 2),
        ({"lora_alpha": 0}, 0),
    ],
)
def test_b_makes_up_for_scales_that_llama_does_not_know(
    tmp_path: Path, described: dict[str, Any], factor: float
) -> None:
    """It multiplies with alpha / rank, or not at all if alpha is 0."""
    write_gguf(tmp_path / "a.gguf", lora("mlp.up_proj", 4), described, base(tmp_path))
    found = {tensor.name: tensor.data for tensor in gguf.GGUFReader(tmp_path / "a.gguf").tensors}
    assert np.allclose(found["blk.0.ffn_up.weight.lora_b"][:, 0], np.arange(4) * factor)


def test_what_is_missing_is_said(tmp_path, monkeypatch):
    with pytest.raises(UsageError, match=r"/config\.json, of the base model, cannot be read: "):
        write_gguf(tmp_path / "a.gguf", {}, {"lora_alpha": 16}, tmp_path)
    monkeypatch.setitem(sys.modules, "gguf", None)
    with pytest.raises(UsageError, match=r"--format gguf needs gguf: pip install gguf"):
        write_gguf(tmp_path / "a.gguf", {}, {"lora_alpha": 16}, tmp_path)


@pytest.mark.parametrize(
    ("changes", "module", "message"),
    [
        ({"model_type": "gpt2"}, "attn", "is for llama, .* models, and this one is 'gpt2': use --format hf"),
        ({}, "self_attn.odd_proj", "llama.cpp has no name for base_model.model.model.layers.0.self_attn.odd_proj"),
    ],
)
def test_what_llama_cannot_take_is_said(tmp_path: Path, changes: dict[str, Any], module: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        write_gguf(tmp_path / "a.gguf", lora(module, 4), {"lora_alpha": 16}, base(tmp_path, **changes))


def test_an_image_encoder_is_left_out_only_if_it_is_untrained(tmp_path):
    def inside(part, rows):
        return {name.replace("layers", f"{part}.layers"): a for name, a in lora("self_attn.q_proj", rows).items()}

    folder, text = base(tmp_path, model_type="gemma3", text_config=CONFIG), inside("language_model", 8)
    write_gguf(tmp_path / "a.gguf", text | inside("vision_tower", 1), {"lora_alpha": 16}, folder)
    names = [tensor.name for tensor in gguf.GGUFReader(tmp_path / "a.gguf").tensors]
    assert names == ["blk.0.attn_q.weight.lora_a", "blk.0.attn_q.weight.lora_b"]
    with pytest.raises(UsageError, match=r"no name for .*vision_tower"):
        write_gguf(tmp_path / "b.gguf", text | inside("vision_tower", 2), {"lora_alpha": 16}, folder)


def test_adapters_that_llama_would_not_apply_as_trained_are_refused(tmp_path):
    head = {"base_model.model.lm_head.lora_A.weight": np.ones((2, 8), np.float32)}
    with pytest.raises(UsageError, match=r"lm_head.*use --format hf or merged"):
        write_gguf(tmp_path / "a.gguf", head, {"lora_alpha": 16}, base(tmp_path, model_type="gemma"))
    with pytest.raises(UsageError, match="does not support adapters with layer_replication"):
        write_gguf(tmp_path / "a.gguf", {}, {"layer_replication": [[0, 1], [0, 1]]}, base(tmp_path))
