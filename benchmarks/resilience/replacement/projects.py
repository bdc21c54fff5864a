"""The three users' projects: their data, and how to read their results."""

from __future__ import annotations

import csv
import json
import random
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from benchmarks.full_size.script.datasets import fashion_mnist

SCRIPTS = Path(__file__).parent / "scripts"


class Project(NamedTuple):
    script: str
    write_data: Callable[[Path, Path], None]  # from a dataset's folder into the project's `data`
    read_curve: Callable[[Path], dict[int, float]]
    best: Callable[..., float]
    example_s: float  # makes the job last beyond all events

    def write(self, folder: Path, dataset: Path) -> None:
        (folder / "data").mkdir(parents=True)
        for name in (self.script, "witness.py"):
            shutil.copy(SCRIPTS / name, folder)
        self.write_data(dataset, folder / "data")

    def run(self, python: Path, folder: Path, seed: int, *options: str) -> str:
        command = [str(python), self.script, str(seed), "0", *options]
        return subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout

    def score(self, python: Path, folder: Path) -> float:
        """Load the best checkpoint in a new process, and validate it."""
        return round(float(self.run(python, folder, 0, "--score").split()[-1]), 5)


def _write_pictures(dataset: Path, data: Path) -> None:
    training, test = fashion_mnist(dataset)
    parts = {"training": training[:5120], "validation": test[:2000]}
    torch.save({name: [tensor.clone() for tensor in part] for name, part in parts.items()}, data / "pictures.pt")


def _write_garments(dataset: Path, data: Path) -> None:
    from PIL import Image

    draw = random.Random(0)
    for part, source, count in zip(("train", "val"), fashion_mnist(dataset), (480, 192), strict=True):
        for kind in ("images", "labels"):
            (data / kind / part).mkdir(parents=True)
        for number in range(count):
            picture, label = source[number]
            left, top = draw.choices(range(36), k=2)
            canvas = np.zeros((64, 64), np.uint8)
            canvas[top : top + 28, left : left + 28] = 255 * picture[0].numpy()
            Image.fromarray(canvas).convert("RGB").save(data / f"images/{part}/{number}.png")
            box = f"{(left + 14) / 64} {(top + 14) / 64} {28 / 64} {28 / 64}"
            (data / f"labels/{part}/{number}.txt").write_text(f"{int(label)} {box}\n")
    (data / "garments.yaml").write_text("train: images/train\nval: images/val\nnc: 10\n")


def _write_queries(dataset: Path, data: Path) -> None:
    for part, count in (("train", 1600), ("test", 512)):
        rows = _rows(dataset / f"banking77_{part}.csv")
        intents = sorted({row["category"] for row in rows})
        chosen = [(row["text"], intents.index(row["category"])) for row in random.Random(0).sample(rows, count)]
        (data / f"{part}.json").write_text(json.dumps(chosen))


def _rows(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


def _loop_curve(folder: Path) -> dict[int, float]:
    return {int(row["epoch"]): float(row["validation"]) for row in _rows(folder / "metrics.csv")}


def _detector_curve(folder: Path) -> dict[int, float]:
    [log] = (folder / "runs").rglob("results.csv")
    return {int(row["epoch"]): float(row["metrics/mAP50-95(B)"]) for row in _rows(log)}


def _trainer_curve(folder: Path) -> dict[int, float]:
    history = json.loads((folder / "out/trainer_state.json").read_text())["log_history"]
    return {entry["step"]: entry["eval_loss"] for entry in history if "eval_loss" in entry}


PROJECTS = {
    "loop": Project("loop.py", _write_pictures, _loop_curve, min, 0.012),
    "ultralytics": Project("detector.py", _write_garments, _detector_curve, max, 0.35),
    "trainer": Project("trainer.py", _write_queries, _trainer_curve, min, 0.2),
}
