"""`anabranch export`: what transformers loads is the checkpoint bit for bit, and what does not fit is named."""

from __future__ import annotations

import json
import logging
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import gguf
import numpy as np
import pytest
import torch
import transformers
from safetensors.numpy import load_file
from typer.testing import CliRunner

from anabranch.checkpoints.listing import Listed
from anabranch.cli import app
from anabranch.commands import model_source
from anabranch.errors import CheckpointError, UsageError
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.export.model_folder import INDEX, WEIGHTS, ExportOptions, _as_saved, export_checkpoint
from anabranch.workers.export.origin import CONFIG
from anabranch.workers.model.description import described
from anabranch.workers.model.tensors import buffers_of, trainable
from tests.support.checkpoints import entries, flip, memory_url, save_model
from tests.support.training.tokenizer import TEMPLATE, tokenizer

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # by PEFT

SPEC = parse_spec({"rounds": {"fragments": 3}, "task": {"name": "own.module:Task"}})
TINY = {"bos_token_id": 0, "eos_token_id": 1, "pad_token_id": 1}


def llama(**options: Any) -> Any:
    return transformers.LlamaForCausalLM(
        transformers.LlamaConfig(
            vocab_size=4096,
            hidden_size=64,
            intermediate_size=96,
            num_hidden_layers=2,
            num_attention_heads=2,
            num_key_value_heads=1,
            max_position_embeddings=32,
            **{"tie_word_embeddings": False, **TINY, **options},
        )
    )


def gpt2(**options: Any) -> Any:
    config = {"vocab_size": 4096, "n_embd": 64, "n_layer": 2, "n_head": 2, "n_positions": 32}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**{**config, **TINY, **options}))


def mixtral() -> Any:
    """transformers keeps its experts in one tensor and publishes each in its own."""
    config = {"vocab_size": 4096, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1, "num_local_experts": 2}
    return transformers.MixtralForCausalLM(transformers.MixtralConfig(**config, **heads, **TINY))


def parameters(model: Any) -> dict[str, np.ndarray[Any, Any]]:
    """What a worker of this model synchronizes."""
    return {name: parameter.detach().numpy() for name, parameter in trainable(model)}


def config_of(model: Any, folder: Path, **changes: Any) -> Path:
    """The model's config.json in a folder, as a person who trains it has it."""
    folder.mkdir(exist_ok=True)
    written = {**model.config.to_dict(), "architectures": [type(model).__name__], **changes}
    (folder / CONFIG).write_text(json.dumps(written))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("make", [llama, gpt2, mixtral], ids=["llama, untied", "gpt2, tied", "mixtral"])
async def test_from_pretrained_gives_the_checkpoint_bit_for_bit(tmp_path: Path, make: Callable[[], Any]) -> None:
    torch.manual_seed(3)
    model = make().eval()
    where = await save_model(memory_url(), SPEC, parameters(model))
    out = tmp_path / "out"
    written = export_checkpoint(where, out, ExportOptions(config=config_of(model, tmp_path / "c"), max_shard_mb=1))
    shards = [name for name in written if re.fullmatch(r"model-\d{5}-of-\d{5}\.safetensors", name)]
    assert len(shards) >= 2
    assert set(written) == {CONFIG, INDEX, *shards}
    index = json.loads((out / INDEX).read_text())
    for name in shards:
        assert (out / name).stat().st_size < 1_000_000 + 64 * 1024 or len(load_file(out / name)) == 1
        assert set(load_file(out / name)) == {k for k, v in index["weight_map"].items() if v == name}
    assert index["metadata"]["total_size"] == sum(array.nbytes for array in parameters(model).values())

    loaded, report = type(model).from_pretrained(out, output_loading_info=True)
    assert not any(report[key] for key in ("missing_keys", "unexpected_keys", "mismatched_keys"))
    found = dict(loaded.named_parameters(remove_duplicate=False))
    wanted = dict(model.named_parameters(remove_duplicate=False))
    assert found.keys() == wanted.keys()
    for name, parameter in wanted.items():
        assert torch.equal(found[name], parameter), name
    prompt = torch.tensor([[5, 6, 7]])
    options = {"max_new_tokens": 4, "min_new_tokens": 4, "do_sample": False}
    assert torch.equal(loaded.generate(prompt, **options), model.generate(prompt, **options))


async def test_experts_have_the_names_that_they_are_published_with(tmp_path: Path) -> None:
    """Frozen ones, too, which come from the base model."""
    model = mixtral()
    base = config_of(model, tmp_path / "base")
    model.save_pretrained(base)
    published = {name for name in load_file(base / WEIGHTS) if "experts" in name}
    assert len(published) == 6, "three matrices for each of two experts"
    for trained in (parameters(model), {"lm_head.weight": parameters(model)["lm_head.weight"]}):
        where = await save_model(memory_url(), SPEC, trained)
        out = tmp_path / f"out-{len(trained)}"
        export_checkpoint(where, out, ExportOptions(config=base))
        found, wanted = load_file(out / WEIGHTS), load_file(base / WEIGHTS)
        assert found.keys() == wanted.keys()
        assert all(np.array_equal(found[name], wanted[name]) for name in wanted)


async def test_one_file_if_it_suffices_and_the_tokenizer_comes_along(tmp_path: Path) -> None:
    model = gpt2(vocab_size=64)
    where = await save_model(tmp_path / "run" / "checkpoints", SPEC, parameters(model))
    config = config_of(model, tmp_path / "c", dtype="bfloat16")
    (config / "tokenizer.json").write_text("{}")
    (config / "training_args.bin").write_text("not ours")
    assert export_checkpoint(tmp_path / "run", tmp_path / "out", ExportOptions(config=config)) == [
        CONFIG,
        WEIGHTS,
        "tokenizer.json",
    ]
    assert json.loads((tmp_path / "out" / CONFIG).read_text())["dtype"] == "float32", "as written, not as trained"
    assert set(load_file(tmp_path / "out" / WEIGHTS)) == set(parameters(model))
    export_checkpoint(where, tmp_path / "again", ExportOptions(config=config / CONFIG))
    assert entries(tmp_path / "again") == [CONFIG, WEIGHTS], "a file brings nothing along"


async def test_files_are_filled_up_to_the_size_that_was_asked_for(tmp_path: Path) -> None:
    tensors = {f"t{number}": np.full(100_000, number, np.float32) for number in range(5)}  # 0.4 MB each
    where = await save_model(memory_url(), SPEC, tensors)
    export_checkpoint(where, tmp_path / "out", ExportOptions(format="safetensors", max_shard_mb=1))
    files = [sorted(load_file(path)) for path in sorted((tmp_path / "out").glob("*.safetensors"))]
    assert files == [["t0", "t1"], ["t2", "t3"], ["t4"]]


@pytest.mark.parametrize("written", ["whole", "from home"])
async def test_the_config_of_the_task_is_the_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str
) -> None:
    model = gpt2(vocab_size=64)
    monkeypatch.setenv("HOME", str(tmp_path))
    place = config_of(model, tmp_path / "c")
    named = str(place) if written == "whole" else "~/c"
    task = {"name": "own.module:Task", "options": {"model": named}}
    where = await save_model(tmp_path, parse_spec({"rounds": {"fragments": 3}, "task": task}), parameters(model))
    assert export_checkpoint(where, tmp_path / "out") == [CONFIG, WEIGHTS]
    task["options"] = {"model": "some/hub-name"}
    where = await save_model(tmp_path, parse_spec({"rounds": {"fragments": 3}, "task": task}), parameters(model))
    with pytest.raises(UsageError, match=r"task\.options\.model = 'some/hub-name' is not a local folder .* --config"):
        export_checkpoint(where, tmp_path / "other")


async def test_a_run_knows_what_it_trains(tmp_path: Path) -> None:
    model = gpt2(vocab_size=64)
    model.config.use_cache = False  # as whoever trains has it
    where = await save_model(tmp_path / "c", SPEC, parameters(model), description=described(model))
    assert export_checkpoint(where, tmp_path / "out") == [CONFIG, WEIGHTS]
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert type(loaded) is type(model)
    assert loaded.generation_config.use_cache is not False, "text is written token by token"
    ids = torch.arange(8).reshape(1, 8)
    assert torch.equal(loaded.eval()(ids).logits, model.eval()(ids).logits)


async def test_the_tokenizer_of_a_model_from_the_hub_comes_along(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Or it is said that it does not."""
    (there := tmp_path / "cache").mkdir()
    (there / "tokenizer.json").write_text("{}")

    def fetch(name: str, allow_patterns: list[str], revision: None) -> str:
        assert "tokenizer.json" in allow_patterns
        assert not [pattern for pattern in allow_patterns if pattern.endswith("safetensors")]
        return {"owner/name": str(there)}[name]

    monkeypatch.setattr("huggingface_hub.snapshot_download", fetch)
    model = gpt2(vocab_size=64)
    for name, files in (("owner/name", [CONFIG, WEIGHTS, "tokenizer.json"]), ("/elsewhere", [CONFIG, WEIGHTS])):
        task = {"name": "own.module:Task", "options": {"model": name}}
        spec = parse_spec({"rounds": {"fragments": 3}, "task": task})
        where = await save_model(tmp_path / "c", spec, parameters(model), description=described(model))
        assert export_checkpoint(where, tmp_path / f"out {len(files)}") == files
    assert caplog.messages[-1].startswith("no tokenizer is exported: /elsewhere is not on this machine; name it ")


@pytest.mark.parametrize("format_", ["gguf", "merged"])
async def test_a_whole_model_has_nothing_to_merge(tmp_path: Path, format_: Any) -> None:
    where = await save_model(tmp_path / "c", SPEC, parameters(gpt2(vocab_size=64)))
    with pytest.raises(UsageError, match=f"--format {format_} is for adapters, and .* holds a whole model: use"):
        export_checkpoint(where, tmp_path / "out", ExportOptions(format_))


@pytest.mark.parametrize("task", ["gpt", "own.module:Task"])
@pytest.mark.parametrize("format_", ["hf", "safetensors"])
async def test_without_a_config_only_the_tensors_are_written(tmp_path: Path, task: str, format_: Any) -> None:
    spec = parse_spec({"rounds": {"fragments": 1}, "task": {"name": task}})
    where = await save_model(tmp_path / "c", spec, {"a": np.ones((2, 2))})
    assert export_checkpoint(where, tmp_path / "out", ExportOptions(format_)) == [WEIGHTS]
    np.testing.assert_array_equal(load_file(tmp_path / "out" / WEIGHTS)["a"], np.ones((2, 2)))


async def test_files_of_a_merged_model_are_as_large_as_was_asked_for(tmp_path: Path) -> None:
    llama().save_pretrained(tmp_path / "base")
    name = "base_model.model.model.layers.0.self_attn.q_proj.lora_{}.default.weight"
    halves = {name.format("A"): np.ones((2, 64)), name.format("B"): np.ones((64, 2))}
    known = {"adapters": {"default": {"lora_alpha": 8, "r": 2, "base_model_name_or_path": str(tmp_path / "base")}}}
    where = await save_model(tmp_path / "c", parse_spec({"rounds": {"fragments": 1}}), halves, description=known)
    written = export_checkpoint(where, tmp_path / "out", ExportOptions("merged", max_shard_mb=1))
    assert INDEX in written
    assert len(written) > 4, "two tensors have more than that, each in a file of its own"


@pytest.mark.parametrize("format_", ["gguf", "merged"])
async def test_a_base_model_on_another_machine_has_to_be_named(tmp_path: Path, format_: Any) -> None:
    name = "base_model.model.layer.lora_{}.default.weight"
    halves = {name.format("A"): np.ones((2, 4)), name.format("B"): np.ones((4, 2))}
    known = {"adapters": {"default": {"lora_alpha": 8, "r": 2, "base_model_name_or_path": "/elsewhere/base"}}}
    where = await save_model(tmp_path / "c", parse_spec({"rounds": {"fragments": 1}}), halves, description=known)
    with pytest.raises(UsageError, match=r"^/elsewhere/base.* name it with --config"):
        export_checkpoint(where, tmp_path / "out", ExportOptions(format_))


@pytest.mark.parametrize("format_", ["gguf", "merged"])
async def test_adapters_without_a_base_model_cannot_be_added_to_it(tmp_path: Path, format_: Any) -> None:
    name = "base_model.model.layer.lora_{}.default.weight"
    halves = {name.format("A"): np.ones((2, 4)), name.format("B"): np.ones((4, 2))}
    known = {"adapters": {"default": {"lora_alpha": 8, "r": 2}}}
    where = await save_model(tmp_path / "c", parse_spec({"rounds": {"fragments": 1}}), halves, description=known)
    with pytest.raises(UsageError, match="the base model of these adapters is unknown: name its folder"):
        export_checkpoint(where, tmp_path / "out", ExportOptions(format_))
    assert entries(tmp_path) == ["c"]


@pytest.mark.parametrize("where", ["folder", "hub"])
async def test_adapters_for_llama_are_one_file(tmp_path, monkeypatch, where):
    (base := tmp_path / "base").mkdir()
    sizes = {"num_attention_heads": 2, "num_key_value_heads": 1, "num_hidden_layers": 1}
    (base / CONFIG).write_text(json.dumps({"model_type": "llama", **sizes}))
    monkeypatch.setattr(
        "huggingface_hub.hf_hub_download", lambda *asked, revision: {("owner/name", CONFIG): base / CONFIG}[asked]
    )
    name = "base_model.model.model.layers.0.mlp.up_proj.lora_{}.default.weight"
    halves = {name.format("A"): np.ones((2, 4)), name.format("B"): np.ones((4, 2))}
    named = str(base) if where == "folder" else "owner/name"
    known = {"adapters": {"default": {"lora_alpha": 8, "r": 2, "base_model_name_or_path": named}}}
    saved = await save_model(tmp_path / "c", parse_spec({"rounds": {"fragments": 1}}), halves, description=known)
    assert export_checkpoint(saved, tmp_path / "out", ExportOptions("gguf")) == ["adapter.gguf"]
    found = gguf.GGUFReader(tmp_path / "out" / "adapter.gguf")
    assert [tensor.name for tensor in found.tensors] == [f"blk.0.ffn_up.weight.lora_{half}" for half in "ab"]
    assert found.fields["adapter.lora.alpha"].contents() == 8


# --- what does not fit ------------------------------------------------------------------------------------------


async def exported(tmp_path: Path, tensors: dict[str, Any], config: Path, spec: RunSpec = SPEC) -> Path:
    where = await save_model(tmp_path / "c", spec, tensors)
    export_checkpoint(where, tmp_path / "out", ExportOptions(config=config))
    return tmp_path / "out"


async def test_a_missing_unexpected_or_misshapen_tensor_is_named(tmp_path: Path) -> None:
    model = gpt2(vocab_size=64)
    config = config_of(model, tmp_path / "config")
    whole = parameters(model)
    name = "transformer.h.1.attn.c_attn.weight"
    cases: list[tuple[dict[str, Any], str]] = [
        ({k: v for k, v in whole.items() if k != name}, f"lacks the tensor '{name}'"),
        ({**whole, "extra": np.ones(3)}, r"'extra' \(one of 1\), which GPT2LMHeadModel does not have"),
        ({**whole, name: np.ones((3, 3))}, rf"{name} has shape \(3, 3\), the architecture's has \(64, 192\)"),
    ]
    for tensors, message in cases:
        with pytest.raises(CheckpointError, match=message):
            await exported(tmp_path, tensors, config)
        assert not (tmp_path / "out").exists()


async def test_a_tied_tensor_may_be_there_once_under_either_name_or_twice_alike(tmp_path: Path) -> None:
    model = gpt2(vocab_size=64)
    config = config_of(model, tmp_path / "config")
    first, second = "transformer.wte.weight", "lm_head.weight"
    whole = parameters(model)
    assert second not in whole
    twice = {**whole, second: whole[first].copy()}
    out = await exported(tmp_path, twice, config)
    assert set(load_file(out / WEIGHTS)) == set(whole), "the second copy is dropped, as transformers does"
    twice[second][0, 0] += 1
    with pytest.raises(CheckpointError, match=rf"{first} and {second} differ.* tie_word_embeddings: false"):
        await exported(tmp_path / "b", twice, config)
    neither = {k: v for k, v in whole.items() if k != first}
    with pytest.raises(CheckpointError, match=rf"lacks the tensor '{first}' \(tied with {second}\)"):
        await exported(tmp_path / "c", neither, config)


async def test_buffers_that_a_run_trained_are_exported(tmp_path: Path) -> None:
    """Also to an architecture of transformers; those that it did not train are the base model's."""
    torch.manual_seed(2)
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], num_labels=2)
    model = transformers.ResNetForImageClassification(config)
    model.save_pretrained(tmp_path / "base")
    with torch.no_grad():
        model(torch.randn(2, 3, 32, 32))  # in training mode: running averages move
    buffers = buffers_of(model, SPEC.merge)
    trained = {name: buffer.value.numpy() for name, buffer in buffers.items() if buffer.value is not None}
    assert len(trained) == len(list(model.buffers())) > 2
    where = await save_model(
        memory_url(), SPEC, {**parameters(model), **trained}, {name: b.kind for name, b in buffers.items()}
    )
    export_checkpoint(where, tmp_path / "out", ExportOptions(config=config_of(model, tmp_path / "config")))
    loaded = transformers.ResNetForImageClassification.from_pretrained(tmp_path / "out")
    for name, tensor in model.state_dict().items():
        assert torch.equal(loaded.state_dict()[name], tensor), name
        assert loaded.state_dict()[name].dtype == tensor.dtype, name
    where = await save_model(memory_url(), SPEC, parameters(model))
    export_checkpoint(where, tmp_path / "without", ExportOptions(config=tmp_path / "base"))
    loaded = transformers.ResNetForImageClassification.from_pretrained(tmp_path / "without")
    assert all((buffer == buffer.new_zeros(())).all() for name, buffer in loaded.named_buffers() if "mean" in name)
    wrong = {**parameters(model), next(iter(trained)): np.zeros(9, np.float32)}
    with pytest.raises(CheckpointError, match=r"has shape \(9,\), the architecture's has \(4,\)"):
        await exported(tmp_path / "wrong", wrong, config_of(model, tmp_path / "config"))


@pytest.mark.parametrize("named", ["folder", "file"])
async def test_what_was_frozen_comes_from_the_base_model(tmp_path: Path, named: str) -> None:
    """Also a base in half precision; without its weights it is said what to name."""
    torch.manual_seed(1)
    model = llama()
    model.bfloat16().save_pretrained(tmp_path / "base")
    model.float().requires_grad_(False)
    model.lm_head.requires_grad_(True)
    model.model.layers[1].requires_grad_(True)
    with torch.no_grad():
        for _, parameter in trainable(model):
            parameter.add_(0.125)
    where = await save_model(memory_url(), SPEC, parameters(model))
    config = tmp_path / "base" if named == "folder" else tmp_path / "base" / CONFIG
    export_checkpoint(where, tmp_path / "out", ExportOptions(config=config))
    loaded = transformers.LlamaForCausalLM.from_pretrained(tmp_path / "out")
    for name, parameter in model.named_parameters():
        assert torch.equal(loaded.get_parameter(name), parameter), name
    alone = config_of(model, tmp_path / "alone")
    with pytest.raises(CheckpointError, match=r"if it was frozen, pass the folder of the base model"):
        export_checkpoint(where, tmp_path / "other", ExportOptions(config=alone))
    (tmp_path / "base" / WEIGHTS).write_bytes(b"damaged")
    with pytest.raises(UsageError, match=r"/base/model\.safetensors cannot be read: "):
        export_checkpoint(where, tmp_path / "other", ExportOptions(config=config))


async def test_what_was_frozen_of_a_model_from_the_hub_comes_from_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = llama()
    model.save_pretrained(tmp_path / "base")
    model.model.embed_tokens.requires_grad_(False)
    task = {"name": "own.module:Task", "options": {"model": "owner/name"}}
    spec = parse_spec({"rounds": {"fragments": 3}, "task": task})
    where = await save_model(tmp_path / "c", spec, parameters(model), description=described(model))
    fetched = {"owner/name": str(tmp_path / "base")}
    monkeypatch.setattr("huggingface_hub.snapshot_download", lambda name, allow_patterns, revision: fetched[name])
    export_checkpoint(where, tmp_path / "out")
    loaded = transformers.LlamaForCausalLM.from_pretrained(tmp_path / "out")
    assert all(torch.equal(loaded.get_parameter(name), parameter) for name, parameter in model.named_parameters())


async def test_an_untied_config_for_a_tied_model_is_explained(tmp_path: Path) -> None:
    model = gpt2(vocab_size=64)
    config = config_of(model, tmp_path / "config", tie_word_embeddings=False)
    with pytest.raises(CheckpointError, match=r"lacks the tensor 'lm_head\.weight'.* tie_word_embeddings: true"):
        await exported(tmp_path, parameters(model), config)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model_type": "gpt-17"}, "does not know model_type 'gpt-17'"),
        ({"architectures": ["GPT17LMHeadModel"]}, "does not know GPT17LMHeadModel"),
        ({"n_embd": "wide"}, "cannot build GPT2LMHeadModel from it"),
        ({"model_type": None}, "has no `model_type`"),
    ],
)
async def test_a_config_transformers_cannot_use_is_explained(
    tmp_path: Path, changes: dict[str, Any], message: str
) -> None:
    model = gpt2(vocab_size=64)
    with pytest.raises(UsageError, match=message):
        await exported(tmp_path, parameters(model), config_of(model, tmp_path / "config", **changes))


async def test_a_config_that_is_not_there_is_named(tmp_path):
    with pytest.raises(UsageError, match=r"^--config .*/missing\.json: missing\.json cannot be read: "):
        await exported(tmp_path, {"a": np.ones(3), "b": np.ones(2), "c": np.ones(1)}, tmp_path / "missing.json")


async def test_without_transformers_nothing_is_compared_and_that_is_said(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    config = config_of(gpt2(vocab_size=64), tmp_path / "config")
    monkeypatch.setitem(sys.modules, "transformers", None)
    with caplog.at_level(logging.WARNING):
        out = await exported(tmp_path, {"a": np.ones(3), "b": np.ones(2), "c": np.ones(1)}, config)
    assert "transformers is not installed: names and shapes are not compared" in caplog.text
    assert set(load_file(out / WEIGHTS)) == {"a", "b", "c"}


# --- all or nothing ---------------------------------------------------------------------------------------------


async def test_a_folder_with_something_in_it_is_never_touched(tmp_path: Path) -> None:
    where = await save_model(tmp_path / "c", SPEC, {"a": np.ones(3), "b": np.ones(2), "c": np.ones(1)})
    out = tmp_path / "out"
    out.mkdir()
    assert export_checkpoint(where, out, ExportOptions("safetensors")) == [WEIGHTS], "an empty one is as good as none"
    before = (out / WEIGHTS).stat().st_mtime_ns
    for taken in (out, out / WEIGHTS):
        with pytest.raises(UsageError, match="already exists and is not an empty folder"):
            export_checkpoint(where, taken, ExportOptions("safetensors"))
    assert (out / WEIGHTS).stat().st_mtime_ns == before


async def test_an_empty_folder_is_filled_and_not_replaced(tmp_path: Path) -> None:
    """It may be a link, a container's volume, or where somebody's shell is."""
    where = await save_model(tmp_path / "c", SPEC, {"a": np.ones(3), "b": np.ones(2), "c": np.ones(1)})
    (there := tmp_path / "there").mkdir()
    (tmp_path / "link").symlink_to(there)
    number = there.stat().st_ino
    assert export_checkpoint(where, tmp_path / "link", ExportOptions("safetensors")) == [WEIGHTS]
    assert (there.stat().st_ino, entries(there)) == (number, [WEIGHTS])


async def test_a_failure_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    where = await save_model(tmp_path / "c", SPEC, {"a": np.ones(3), "b": np.ones(2), "c": np.ones(1)})

    def full(*arguments: object) -> None:
        raise OSError("disk full")

    monkeypatch.setattr("anabranch.workers.export.model_folder.write_tensors", full)
    (tmp_path / "empty").mkdir()
    for name in ("out", "empty"):
        with pytest.raises(OSError, match="disk full"):
            export_checkpoint(where, tmp_path / name, ExportOptions("safetensors"))
    assert entries(tmp_path) == ["c", "empty"]
    assert entries(tmp_path / "empty") == []


async def test_a_damaged_checkpoint_is_not_exported(tmp_path: Path) -> None:
    where = await save_model(tmp_path / "c", SPEC, {"a": np.ones(3), "b": np.ones(2), "c": np.ones(1)})
    flip(where, "theta.safetensors", -1)
    with pytest.raises(CheckpointError, match=r"theta\.safetensors is damaged"):
        export_checkpoint(where, tmp_path / "out", ExportOptions("safetensors"))


async def test_from_the_command_line(tmp_path: Path) -> None:
    where = await save_model(memory_url(), SPEC, {"a": np.ones(3), "b": np.ones(2), "c": np.ones(1)})
    done = CliRunner().invoke(app, ["export", where, str(tmp_path / "out"), "--format", "safetensors"])
    assert done.exit_code == 0, done.output
    assert done.stdout == f"{tmp_path / 'out'}: {WEIGHTS}\n"
    done = CliRunner().invoke(app, ["export", where, str(tmp_path / "x"), "--format", "safetensors", "--config", "."])
    assert isinstance(done.exception, UsageError)


def test_an_older_library_saves_tensors_under_the_names_that_it_has_in_memory(monkeypatch):
    monkeypatch.setitem(sys.modules, "transformers.core_model_loading", None)
    tensors = {"model.weight": np.ones(2, np.float32)}
    assert _as_saved(tensors, None) is tensors


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning:peft")
@pytest.mark.parametrize(
    ("target", "whole", "added"),
    [
        ("lm_head", None, 0),
        ("embed_tokens", None, 0),
        ("q_proj", ["lm_head"], 0),
        ("q_proj", ["embed_tokens"], 0),
        ("q_proj", ["embed_tokens", "lm_head"], 3),
        ("q_proj", None, 3),
    ],
)
async def test_a_merged_tied_model_keeps_its_logits_and_stops_after_its_turn(tmp_path, target, whole, added):
    import peft

    load, reads = transformers.AutoModelForCausalLM.from_pretrained, tokenizer(TEMPLATE)
    for part in (llama(tie_word_embeddings=True), reads):
        part.save_pretrained(tmp_path / "base")
    (base := load(tmp_path / "base")).resize_token_embeddings(4096 + added, mean_resizing=False)
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules=[target, "v_proj"], modules_to_save=whole))
    for _, parameter in trainable(model):
        torch.nn.init.normal_(parameter, std=0.1)
    where = await save_model(tmp_path / "c", SPEC, parameters(model), description=described(model))
    if added and not whole:
        with pytest.raises(UsageError, match="lacks its new rows: save the resized base model"):
            export_checkpoint(where, tmp_path / "out", ExportOptions("merged"))
        return
    export_checkpoint(where, tmp_path / "out", ExportOptions("merged"))
    merged, ids = load(tmp_path / "out"), torch.arange(4090, 4096 + added)[None]
    torch.testing.assert_close(merged(ids).logits, model(ids).logits, rtol=1e-3, atol=1e-4)
    assert merged.generation_config.eos_token_id == [1, reads.eos_token_id]


@pytest.mark.parametrize("leader", [True, False])
async def test_only_a_live_run_is_asked_for_a_checkpoint(tmp_path, monkeypatch, leader):
    monkeypatch.setattr(model_source, "status", AsyncMock(return_value={"leader": leader, "phase": "training"}))
    monkeypatch.setattr(model_source, "_checkpoint", asked := AsyncMock(return_value="new"))
    monkeypatch.setattr(model_source, "list_checkpoints", lambda _: [Listed("1", "new", 1, None)])
    assert await model_source.current("url", str(tmp_path), tmp_path) == str(tmp_path)
    assert asked.await_count == leader
