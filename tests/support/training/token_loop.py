"""A loop that trains a tiny language model from random weights, on random windows of its tokens.

A machine dawdles until both "a" and "b" have trained, in the folder `NOTES`.
"""

import os
import time
from pathlib import Path

import torch
from torch import nn

VOCABULARY, CONTEXT, BATCH, STEPS = 40, 48, 8, 120
FOLDER = Path(os.environ.get("NOTES", ""))


class LanguageModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(VOCABULARY, 32), nn.Linear(32, VOCABULARY))

    def forward(self, input_ids):
        (FOLDER / f"{os.environ['MACHINE']}.trains").touch()
        time.sleep(0.005 * len(input_ids) if len(list(FOLDER.glob("*.trains"))) > 1 else 0.4)
        logits = self.layers(input_ids[:, :-1])
        return {"loss": nn.functional.cross_entropy(logits.flatten(0, 1), input_ids[:, 1:].flatten())}


def windows():
    torch.manual_seed(0)
    return torch.randint(VOCABULARY, (CONTEXT * BATCH * STEPS,)).unfold(0, CONTEXT, 1)


if __name__ == "__main__":
    rows = windows()
    model = LanguageModel()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(rows[torch.randint(len(rows), (BATCH,))])["loss"].backward()
        optimizer.step()
