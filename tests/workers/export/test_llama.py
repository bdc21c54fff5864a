"""Exported adapters in llama.cpp itself: it says what PEFT says, with them and without."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import aiohttp
import gguf
import numpy as np
import pytest
import torch
import transformers

from anabranch.queue.server.embedded import watchdog_command
from anabranch.workers.export.model_folder import ExportOptions, export_checkpoint
from tests.support.checkpoints import save_model
from tests.support.harness import make_spec
from tests.support.tools import llama_server_path, require
from tests.support.wait import wait_until

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")  # to PEFT, of what transformers will rename

MODEL = {
    "vocab_size": 64,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 128,
    "head_dim": 16,
}
PROMPT = [1, 40, 33, 50, 7, 12, 61, 20]
SOCKET = "llama.sock"
LAYERS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]


@pytest.fixture
def base(tmp_path: Path, kind: str) -> Path:
    """A small model for transformers, and the same as `base.gguf`."""
    torch.manual_seed(0)
    architecture, gemma = kind.removesuffix("_text"), kind.startswith("gemma")
    more = {"query_pre_attn_scalar": 16, "initializer_range": 0.1} if gemma else {"initializer_range": 0.3}
    if architecture == "gemma3":  # Every sixth layer has global attention.
        more["num_hidden_layers"] = 6
    config = transformers.AutoConfig.for_model(kind, **MODEL | more)
    model: Any = transformers.AutoModelForCausalLM.from_config(config)
    folder = tmp_path / "base"
    model.save_pretrained(folder)
    writer = gguf.GGUFWriter(folder / "base.gguf", architecture)
    if architecture in ("gemma2", "gemma3"):
        writer.add_sliding_window(config.sliding_window)
    if architecture == "gemma3":
        writer.add_rope_freq_base(1e6)
    writer.add_vocab_size(config.vocab_size)
    writer.add_context_length(config.max_position_embeddings)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_head_count(config.num_attention_heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_tokenizer_model("llama")
    writer.add_token_list([f"word{number}" for number in range(config.vocab_size)])
    writer.add_token_scores([0.0] * config.vocab_size)
    writer.add_token_types([gguf.TokenType.NORMAL] * config.vocab_size)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH[architecture.upper()], config.num_hidden_layers)
    heads = {"q_proj": config.num_attention_heads, "k_proj": config.num_key_value_heads}
    for name, tensor in model.named_parameters():
        rows = tensor.detach().numpy() + np.float32(gemma and name.endswith("norm.weight"))  # Gemma stores gain - 1.
        if kind == "llama" and (count := heads.get(name.split(".")[-2])) is not None:  # a head's halves take turns
            rows = rows.reshape(count, 2, -1, rows.shape[1]).swapaxes(1, 2).reshape(rows.shape)
        writer.add_tensor(names.get_name(name, (".weight", ".bias")), np.ascontiguousarray(rows))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return folder


@contextmanager
def process(*arguments: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    """llama.cpp with a socket in the working directory. What it logs shows if the test fails."""
    exact = ["--flash-attn", "off", "--cache-type-k", "f32", "--cache-type-v", "f32", "--device", "none"]
    command = [require(llama_server_path(), "llama.cpp"), "--host", SOCKET, "--offline", *exact]
    watched = watchdog_command([*command, *map(str, arguments)])
    with subprocess.Popen(watched, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as server:
        try:
            yield server
        finally:
            server.terminate()


@asynccontextmanager
async def llama_server(*arguments: str | Path) -> AsyncIterator[aiohttp.ClientSession]:
    with process(*arguments) as server:
        async with aiohttp.ClientSession("http://llama", connector=aiohttp.UnixConnector(SOCKET)) as session:

            async def answers() -> bool:
                assert server.poll() is None, "it has ended"
                try:
                    async with session.get("/health") as answer:
                        return answer.ok
                except aiohttp.ClientConnectionError:
                    return False

            await wait_until(answers, "llama.cpp has loaded the model")
            yield session


async def llamas_words(session: aiohttp.ClientSession, scale: float) -> np.ndarray:
    """Of every token, the logarithm of its probability after the prompt; `scale`: of the adapter."""
    asked = {
        "prompt": PROMPT,
        "n_predict": 1,
        "ignore_eos": True,  # of an end it tells no probabilities
        "n_probs": MODEL["vocab_size"],
        "lora": [{"id": 0, "scale": scale}],
    }
    async with session.post("/completion", json=asked) as answer:
        assert answer.ok, await answer.text()
        [said] = (await answer.json())["completion_probabilities"]
    found = {token["id"]: token["logprob"] for token in said["top_logprobs"]}
    return np.array([found[number] for number in range(MODEL["vocab_size"])])


@torch.no_grad()
def transformers_words(model: Any) -> np.ndarray:
    return torch.log_softmax(model(torch.tensor([PROMPT])).logits[0, -1], -1).numpy()


SETTINGS = {
    "plain": {},
    "rsLoRA": {"use_rslora": True},
    "patterns": {"alpha_pattern": {"q_proj": 3, "layers.1.mlp.up_proj": 40}, "rank_pattern": {"v_proj": 2}},
}


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        *(pytest.param("llama", settings, id=name) for name, settings in SETTINGS.items()),
        *(pytest.param(kind, {}, id=kind) for kind in ("qwen2", "qwen3", "gemma", "gemma2", "gemma3_text")),
    ],
)
async def test_llama_says_what_peft_says(
    base: Path, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    import peft

    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    plain: Any = transformers.AutoModelForCausalLM.from_pretrained(base, attn_implementation="eager")
    alone = transformers_words(plain)
    layers = LAYERS if plain.config.tie_word_embeddings else [*LAYERS, "lm_head"]
    config = peft.LoraConfig(r=4, lora_alpha=16, target_modules=layers, init_lora_weights=False, **settings)
    model = peft.get_peft_model(plain, config)
    tuned = transformers_words(model)
    assert np.abs(tuned - alone).max() > 1
    config.save_pretrained(tmp_path / "peft")
    tensors = {name: value.detach().numpy() for name, value in model.named_parameters() if value.requires_grad}
    where = await save_model(tmp_path / "checkpoints", make_spec("tuned"), tensors)
    export_checkpoint(where, tmp_path / "out", ExportOptions(format="gguf", config=tmp_path / "peft"))
    error = 0.02 if kind.startswith("gemma") else 1e-3  # llama.cpp computes GELU in float16.
    async with llama_server("--model", base / "base.gguf", "--lora", tmp_path / "out" / "adapter.gguf") as session:
        assert np.allclose(await llamas_words(session, 0.0), alone, atol=error)
        assert np.allclose(await llamas_words(session, 1.0), tuned, atol=error)
