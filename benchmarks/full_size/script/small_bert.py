"""A classifier for BANKING77 with the matrices of BERT-base, at 7/48 of each dimension.

Twelve layers on every token would cost a CPU most of a GPU's step time. So the layers work on one summary of the
words, to which only the first attends. In the others, the queries and keys gate the values, and so get gradients too.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

VOCABULARY = 4451
POSITIONS = 75
WIDTH = 112
HEADS = 2
LAYERS = 12
CLASSES = 77
PADDING = 0


def _dense(inputs: int, outputs: int) -> nn.Linear:
    """Biases travel in float32, so at this scale they would weigh seven times as much as in the real model."""
    return nn.Linear(inputs, outputs, bias=False)


def _heads(hidden: torch.Tensor) -> torch.Tensor:
    return hidden.unflatten(-1, (HEADS, -1)).transpose(1, 2)  # [batch, heads, tokens, width / heads]


class Block(nn.Module):
    """The matrices of one of BERT's layers. Normalizing first lets it learn without pretraining."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH, bias=False)
        self.query = _dense(WIDTH, WIDTH)
        self.key = _dense(WIDTH, WIDTH)
        self.value = _dense(WIDTH, WIDTH)
        self.output = _dense(WIDTH, WIDTH)
        self.up = _dense(WIDTH, 4 * WIDTH)
        self.down = _dense(4 * WIDTH, WIDTH)

    def forward(self, summary: torch.Tensor, words: torch.Tensor | None, mask: torch.Tensor) -> torch.Tensor:
        """The summary [batch, width] attends to the words [batch, tokens, width], if there are any."""
        normalized = self.norm(summary)
        query = self.query(normalized)
        if words is None:
            attended = torch.sigmoid(query * self.key(normalized)) * self.value(normalized)
        else:
            heads = map(_heads, (query[:, None], self.key(words), self.value(words)))
            attended = functional.scaled_dot_product_attention(*heads, attn_mask=mask[:, None, None]).flatten(1)
        return summary + self.output(attended) + self.down(functional.gelu(self.up(normalized)))


class SmallBert(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Embedding(POSITIONS, WIDTH)
        self.embedding_norm = nn.LayerNorm(WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(LAYERS))
        self.pooler = _dense(WIDTH, WIDTH)
        self.dropout = nn.Dropout(0.1)
        self.classifier = _dense(WIDTH, CLASSES)
        for parameter in self.parameters():
            if parameter.dim() > 1:
                nn.init.normal_(parameter, std=0.02)

    def first_layer(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.words(tokens) + self.positions.weight[: tokens.shape[1]]

    def other_layers(self, hidden: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        mask = tokens != PADDING
        words = self.embedding_norm(hidden)
        summary = self.dropout((words * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))
        for number, block in enumerate(self.blocks):
            summary = block(summary, None if number else words, mask)
        return self.classifier(self.dropout(self.pooler(summary).tanh()))
