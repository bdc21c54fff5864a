"""A PEFT folder's tensors and config, from what a run trained and from whatever tells the rest."""

import json

import numpy as np
import pytest

from anabranch.errors import CheckpointError, UsageError
from anabranch.workers.export.adapters import adapter_of, is_adapter, scale_of

HF = {"name": "hf", "options": {"model": "owner/base", "lora_alpha": 32}}
QUERY, TABLE, HEAD = "base_model.model.layers.0.q_proj", "base_model.model.table", "base_model.model.head"
HALVES = {f"{QUERY}.lora_A.default.weight": np.ones((2, 4)), f"{QUERY}.lora_B.default.weight": np.ones((6, 2))}
EVERYTHING = {
    **HALVES,
    f"{QUERY}.lora_magnitude_vector.default.weight": np.ones(6),
    f"{TABLE}.lora_embedding_A.default": np.ones((2, 9)),
    f"{TABLE}.lora_embedding_B.default": np.ones((4, 2)),
    f"{HEAD}.modules_to_save.default.weight": np.ones((9, 4)),
}


def test_without_a_config_the_tensors_tell_what_they_are():
    renamed, described = adapter_of(EVERYTHING, HF, None)
    assert [*renamed] == [
        f"{QUERY}.lora_A.weight",
        f"{QUERY}.lora_B.weight",
        f"{QUERY}.lora_magnitude_vector",
        f"{TABLE}.lora_embedding_A",
        f"{TABLE}.lora_embedding_B",
        f"{HEAD}.weight",
    ]
    assert all(found is given for found, given in zip(renamed.values(), EVERYTHING.values(), strict=True))
    assert described == {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "r": 2,
        "lora_alpha": 32,
        "use_dora": True,
        "bias": "none",
        "target_modules": ["layers.0.q_proj", "table"],
        "modules_to_save": ["head"],
        "base_model_name_or_path": "owner/base",
        "inference_mode": True,
        "init_lora_weights": True,
    }
    assert adapter_of(HALVES, {"name": "hf"}, None)[1] == {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "r": 2,
        "lora_alpha": 16,
        "bias": "none",
        "target_modules": ["layers.0.q_proj"],
        "base_model_name_or_path": None,
        "inference_mode": True,
        "init_lora_weights": True,
    }


KEPT = {
    "peft_type": "LORA",
    "task_type": "SEQ_CLS",
    "r": 8,
    "rank_pattern": {"q_proj": 2},
    "lora_alpha": 4,
    "target_modules": ["q_proj"],
    "base_model_name_or_path": "owner/kept",
    "inference_mode": False,
    "init_lora_weights": "gaussian",
    "bias": "none",
}
WRITTEN = {**KEPT, "inference_mode": True, "init_lora_weights": True}


def test_what_the_run_kept_goes_before_what_tensors_tell(tmp_path):
    kept = {"other": {}, "default": KEPT}
    assert adapter_of(HALVES, HF, None, kept)[1] == WRITTEN
    named = {**KEPT, "lora_alpha": 5, "base_model_name_or_path": None}
    (tmp_path / "adapter_config.json").write_text(json.dumps(named))
    for config in (tmp_path, tmp_path / "adapter_config.json"):
        described = adapter_of(HALVES, HF, config, kept)[1]
        assert described == {**WRITTEN, "lora_alpha": 5, "base_model_name_or_path": "owner/base"}


def test_a_folder_without_a_config_of_adapters_is_the_base_model(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    for config in (tmp_path, tmp_path / "config.json"):
        described = adapter_of(HALVES, HF, config, {"default": KEPT})[1]
        assert described == {**WRITTEN, "base_model_name_or_path": str(tmp_path)}


def test_modules_that_were_trained_as_a_whole_are_named_once():
    tensors = {**HALVES, f"{HEAD}.modules_to_save.default.weight": np.ones(1)}
    for named, written in ((["head"], ["head"]), (["ead"], ["ead", "head"]), (None, ["head"])):
        kept = {"default": {**KEPT, "modules_to_save": named}}
        assert adapter_of(tensors, HF, None, kept)[1]["modules_to_save"] == written


@pytest.mark.parametrize(
    ("tensors", "message"),
    [
        (
            {**HALVES, f"{QUERY}.lora_A.second.weight": np.ones((2, 4))},
            r"^several adapters \(default, second\) do not fit in one folder: use --format safetensors$",
        ),
        (
            dict([*HALVES.items()][:1]),
            r"^only one half of the adapter of layers\.0\.q_proj \(one of 1\) was trained",
        ),
        (
            dict([*HALVES.items()][1:]),
            r"^only one half of the adapter of layers\.0\.q_proj \(one of 1\) was trained",
        ),
        ({**HALVES, "scale": np.ones(1)}, r"^'scale' \(one of 1\) is not a plain LoRA weight"),
    ],
)
def test_what_makes_no_folder_is_refused(tensors, message):
    assert is_adapter(tensors)
    with pytest.raises(CheckpointError, match=message):
        adapter_of(tensors, HF, None)


def test_a_config_that_cannot_be_read_is_named(tmp_path):
    (path := tmp_path / "adapter_config.json").write_text("{")
    with pytest.raises(UsageError, match=r"^--config .*/adapter_config\.json: cannot be read: "):
        adapter_of(HALVES, HF, path)


def test_the_scale_is_that_of_the_first_pattern_that_fits():
    described = {"lora_alpha": 8, "alpha_pattern": {"v_proj": 1, "layers.0.q_proj": 2, "q_proj": 3}}
    names = ("layers.0.q_proj", "layers.1.q_proj", "layers.0.v_proj", "layers.0.k_proj")
    assert [scale_of(described, name, 4) for name in names] == [0.5, 0.75, 0.25, 2.0]
    assert scale_of({**described, "use_rslora": True}, "k_proj", 4) == 4.0
