"""Ultralytics' YOLOv8n from scratch, on pictures of 64 pixels with one garment each."""

import os
import sys
from pathlib import Path
from typing import Any

os.environ["YOLO_OFFLINE"] = "true"

import torch
import witness
from ultralytics import YOLO
from ultralytics.nn.tasks import DetectionModel

METRIC = "metrics/mAP50-95(B)"
OPTIONS = {"data": "data/garments.yaml", "imgsz": 64, "batch": 16, "plots": False, "workers": 0}
loss = DetectionModel.loss
batches = 0


def slow_loss(model: DetectionModel, batch: dict[str, Any], *more: Any) -> Any:
    if model.training:
        witness.train(len(batch["img"]), batches)
    return loss(model, batch, *more)


def count_batch(_: Any) -> None:
    global batches
    batches += 1
    torch.set_num_threads(1)


def report(trainer: Any) -> None:
    witness.report(evaluation=trainer.epoch + 1, score=float(trainer.metrics[METRIC]))


if "--score" in sys.argv:
    [best] = Path("runs").rglob("best.pt")
    sys.stdout.write(f"{YOLO(best).val(**OPTIONS).results_dict[METRIC]}\n")
    sys.exit()

DetectionModel.loss = slow_loss
detector = YOLO("yolov8n.yaml")
detector.add_callback("on_train_batch_start", count_batch)
detector.add_callback("on_model_save", report)
detector.train(**OPTIONS, epochs=30, patience=10, nbs=16, mosaic=0.0, seed=witness.SEED)
