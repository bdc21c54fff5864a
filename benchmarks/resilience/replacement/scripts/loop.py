"""A small CNN on Fashion-MNIST, with early stopping, a best checkpoint and a CSV log that stays open."""

import csv
import math
import sys

import torch
import witness
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

PATIENCE = 25
batches = 0


class Net(nn.Sequential):
    def forward(self, pictures: torch.Tensor) -> torch.Tensor:
        if self.training:
            witness.train(len(pictures), batches)
        return super().forward(pictures)


def validate() -> float:
    model.eval()
    with torch.no_grad():
        losses = [criterion(model(pictures), labels).item() for pictures, labels in validation]
    return sum(losses) / len(losses)


torch.manual_seed(witness.SEED)
data = torch.load("data/pictures.pt")
training = DataLoader(TensorDataset(*data["training"]), 64, shuffle=True)
validation = DataLoader(TensorDataset(*data["validation"]), 250)
model = Net(
    nn.Conv2d(1, 16, 3, 2),
    nn.BatchNorm2d(16),
    nn.ReLU(),
    nn.Conv2d(16, 32, 3, 2),
    nn.BatchNorm2d(32),
    nn.ReLU(),
    nn.Flatten(),
    nn.Linear(1152, 64),
    nn.ReLU(),
    nn.Linear(64, 10),
)
criterion = nn.CrossEntropyLoss()
if "--score" in sys.argv:
    model.load_state_dict(torch.load("best.pt"))
    sys.stdout.write(f"{validate()}\n")
    sys.exit()

optimizer = torch.optim.Adam(model.parameters(), 3e-4)
best_loss = math.inf
best_epoch = 0
with open("metrics.csv", "w", buffering=1) as file:
    log = csv.writer(file)
    log.writerow(["epoch", "validation"])
    for epoch in range(1, 201):
        model.train()
        for pictures, labels in training:
            batches += 1
            optimizer.zero_grad()
            criterion(model(pictures), labels).backward()
            optimizer.step()
        loss = validate()
        log.writerow([epoch, loss])
        witness.report(evaluation=epoch, score=loss)
        if loss < best_loss:
            best_loss = loss
            best_epoch = epoch
            torch.save(model.state_dict(), "best.pt")
        if epoch - best_epoch == PATIENCE:
            break
