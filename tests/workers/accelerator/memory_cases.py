"""Extrapolates the memory of a LoRA step on a 7B model at 2,048 tokens. `test_standin.py` runs this file.

The widths, the vocabulary, the adapter rank and the sequence length are all divided by `SHRINK`, and the number of
heads is kept. Every weight, activation and attention matrix is then SHRINK² times smaller. The rank of 1 stands for
16, twice the default. The peaks with one and two layers are extended linearly to the full depth.
"""

import gc

import numpy as np
import pytest
import torch

from anabranch.frontends.task_runner.run import train_step
from anabranch.workers.tasks.hf import HFConfig, HFTask, TokenBatch
from tests.support.training.tiny_llama import save_llama

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")

SHRINK = 16
LLAMA_7B = {"hidden_size": 4096, "intermediate_size": 11008, "vocab_size": 32000}


def peak_gb(standin, folder, layers, **options):
    widths = {name: size // SHRINK for name, size in LLAMA_7B.items()}
    save_llama(folder, **widths, num_hidden_layers=layers, num_attention_heads=32)
    gc.collect()
    standin.reset()
    before = standin.peak
    tokens = HFConfig.micro_batch_tokens // SHRINK
    task = HFTask({"model": str(folder), "lora": True, "lora_r": 1, "micro_batch_tokens": tokens, **options})
    model = task.build_model("standin").train()
    trained = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    batch = TokenBatch.of(np.ones((task.batch, 2048 // SHRINK + 1)))
    assert train_step(task, model, torch.optim.SGD(model.parameters()), batch, 1e-4).isfinite()
    return (standin.peak - before + 12 * trained) * SHRINK**2 / 1e9  # 12 bytes: AdamW and the session


def test_the_defaults_fit_24_gb(standin, tmp_path):
    one, two = (peak_gb(standin, tmp_path / str(layers), layers) for layers in (1, 2))
    assert 13.5 < one + 31 * (two - one) < 20
