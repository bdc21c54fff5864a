"""A loop with `share` that wants a new output folder, and logs and saves each epoch there.

Its bias rises by `RATE` in each step. Its steps are slow until the file PACE_FILE exists.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import anabranch

EPOCHS = 12
EPOCH_STEPS = 16
RATE = 0.01


def main():
    Path("out").mkdir()
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    torch.nn.init.zeros_(model.bias)
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    with Path("out/log.csv").open("w", buffering=1) as log:
        log.write("epoch\n")
        loader = DataLoader(torch.zeros(8 * EPOCH_STEPS, 4), 8)
        job = anabranch.share(model, optimizer, loader, epochs=EPOCHS, divisible=True)
        for epoch in job.epochs():
            for rows in job.batches():
                time.sleep(0.001 if Path(os.environ["PACE_FILE"]).exists() else 0.03 * len(rows))
                (-model(rows).mean()).backward()
                optimizer.step()
                optimizer.zero_grad()
            torch.save(model.bias.item(), f"out/epoch{epoch}.pt")
            log.write(f"{epoch}\n")
            sys.stdout.write(f"epoch {epoch} is saved\n")


if __name__ == "__main__":
    main()
