"""A small CNN in an ordinary loop, without padding: `python small_script.py FOLDER`.

It writes the moments at which it has reached each stage to a new file in the folder.
"""

import json
import os
import sys
import time
from pathlib import Path

STEPS = 60
BATCH = 64


def main() -> None:
    moments = {"started": time.monotonic()}
    import torch
    from torch import nn
    from torch.utils.data import DataLoader, TensorDataset

    torch.set_num_threads(1)
    torch.manual_seed(1)
    labels = torch.randint(10, (STEPS * BATCH,))
    pictures = torch.randn(10, 1, 16, 16)[labels] + torch.randn(len(labels), 1, 16, 16)
    layers: list[nn.Module] = []
    for inputs, outputs, stride in ((1, 32, 1), (32, 64, 2), (64, 128, 1), (128, 128, 2)):
        layers += [nn.Conv2d(inputs, outputs, 3, stride, 1), nn.BatchNorm2d(outputs), nn.ReLU()]
    model = nn.Sequential(*layers, nn.Flatten(), nn.Linear(128 * 4 * 4, 10))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    moments["loaded"] = time.monotonic()
    for batch, targets in DataLoader(TensorDataset(pictures, labels), BATCH, shuffle=True):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(batch), targets).backward()
        optimizer.step()
        moments.setdefault("first step", time.monotonic())
    moments["last step"] = time.monotonic()
    torch.save(model.state_dict(), "model.pt")
    moments["saved"] = time.monotonic()
    Path(sys.argv[1], f"{os.getpid()}.json").write_text(json.dumps(moments))


if __name__ == "__main__":
    main()
