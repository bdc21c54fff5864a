"""An unchanged loop that is far from converged at its end, so that its loss shows any lost or repeated steps.

It has no seed. Its steps are slow until the file in `PACE_FILE` exists.
"""

import json
import os
import socket
import time
from pathlib import Path

import torch

EPOCHS = 20
LOSS_ALONE = 6.584  # at the end. Each epoch lowers it by 7 %.


class SlowLinear(torch.nn.Linear):
    def forward(self, inputs):
        time.sleep(0.02 if Path(os.environ["PACE_FILE"]).exists() else 0.1)
        return super().forward(inputs)


def main():
    inputs = torch.randn(640, 8, generator=torch.Generator().manual_seed(0))
    targets = 2 * inputs.sum(1, keepdim=True)
    model = SlowLinear(8, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.0005)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(inputs, targets), 16, shuffle=True)
    losses = []
    for epoch in range(EPOCHS):
        model.train()
        for x, y in loader:
            torch.nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        model.eval()
        with torch.no_grad():
            losses.append(torch.nn.functional.mse_loss(model(inputs), targets).item())
        print(f"epoch {epoch}: loss {losses[-1]:.4f}")  # noqa: T201
    Path("result.json").write_text(json.dumps({"machine": socket.gethostname(), "losses": losses}))


if __name__ == "__main__":
    main()
