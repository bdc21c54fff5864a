"""A loop that never mentions Anabranch, and resumes from its own checkpoint. It is slow until `PACE_FILE` exists."""

import json
import os
import sys
import time
from pathlib import Path

import torch

EPOCHS = 30
CHECKPOINT = Path("out/last.pt")

torch.manual_seed(0)
inputs = torch.randn(320, 1)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(inputs, 3 * inputs), 32, shuffle=True)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.02)
first = 0
if CHECKPOINT.exists():
    saved = torch.load(CHECKPOINT)
    model.load_state_dict(saved["model"])
    first = saved["epochs"]
CHECKPOINT.parent.mkdir(exist_ok=True)
for epoch in range(first, EPOCHS):
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        if not Path(os.environ["PACE_FILE"]).exists():
            time.sleep(0.01 * len(x))
    torch.save({"model": model.state_dict(), "epochs": epoch + 1}, "out/next.pt")
    Path("out/next.pt").replace(CHECKPOINT)
    sys.stdout.write(f"saved epoch {epoch + 1}\n")
Path("out/result.json").write_text(json.dumps({"slope": model.weight.item(), "first": first}))
