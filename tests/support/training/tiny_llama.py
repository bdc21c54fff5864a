"""A small random Llama with a character tokenizer, saved as a model folder."""

import torch
import transformers

from tests.support.training.tokenizer import tokenizer

SIZES = {
    "vocab_size": 260,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}


def save_llama(folder, seed=0, **changes):
    torch.manual_seed(seed)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES | changes)).save_pretrained(folder)
    tokenizer().save_pretrained(folder)
    return folder
