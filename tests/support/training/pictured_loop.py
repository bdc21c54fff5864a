"""The loop of the README's picture. It really learns, and a sleep stands in for each machine's GPU."""

import socket
import time

import torch
from tensorboardX import SummaryWriter
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 12


class Classifier(nn.Sequential):
    def forward(self, inputs):
        time.sleep({"gpu1": 0.3, "gpu2": 0.4}.get(socket.gethostname(), 0.7))
        return super().forward(inputs)


torch.manual_seed(0)
inputs = torch.randn(3700, 32)
labels = (inputs @ torch.randn(32, 10)).argmax(1)
loader = DataLoader(TensorDataset(inputs[500:], labels[500:]), batch_size=32, shuffle=True)
model = Classifier(nn.Linear(32, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
with SummaryWriter("runs", flush_secs=2) as writer:
    for epoch in range(1, EPOCHS + 1):
        model.train()
        for batch, wanted in loader:
            loss = nn.functional.cross_entropy(model(batch), wanted)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
            writer.add_scalar("train/loss", loss.item(), schedule.last_epoch)
        model.eval()
        with torch.no_grad():
            accuracy = (model(inputs[:500]).argmax(1) == labels[:500]).float().mean().item()
        writer.add_scalar("validation/accuracy", accuracy, schedule.last_epoch)
        print(f"epoch {epoch}: accuracy {accuracy:.1%}")  # noqa: T201
torch.save(model.state_dict(), "model.pt")
