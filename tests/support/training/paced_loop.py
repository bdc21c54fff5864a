"""A plain loop for tests of `launch --on` and the schedulers. Its steps are slow until the file PACE_FILE exists."""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import anabranch

SLOPE = 3.0
SMALL_GPU = os.path.expanduser("~/small-gpu")

torch.manual_seed(0)
inputs = torch.randn(800, 4)
loader = DataLoader(TensorDataset(inputs, SLOPE * inputs.sum(1, keepdim=True)), batch_size=16, shuffle=True)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)

job = anabranch.share(model, optimizer, loader, epochs=4, divisible=True)
with suppress(MemoryError):
    for epoch in job.epochs():
        for x, y in job.batches():
            if job.step > 30 and "--raise" in sys.argv:
                raise ZeroDivisionError("the script's own error")
            if job.step > 0 and os.path.exists(SMALL_GPU):
                raise MemoryError
            time.sleep(0.005 if os.path.exists(os.environ.get("PACE_FILE", "/")) else 0.4)
            torch.nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        sys.stdout.write(f"epoch {epoch} with the token {os.environ.get('HF_TOKEN')}\n")

if job.is_writer:
    result = {"slope": model.weight.mean().item(), "arguments": sys.argv[1:], "machine": os.uname().nodename}
    result |= {"files": sorted(map(str, Path().rglob("*"))), "token": os.environ.get("HF_TOKEN")}
    Path("out").mkdir(exist_ok=True)
    Path("out/result.json").write_text(json.dumps(result))
    Path("out/-größe $(x) 'a'\n.bin").write_bytes(bytes(int(os.environ.get("WRITE_BYTES", "1"))))
