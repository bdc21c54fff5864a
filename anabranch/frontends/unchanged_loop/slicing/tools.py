"""How the losses of tested tools combine their examples, so that their batches can be sliced without `--loss`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import NamedTuple

import torch


class KnownTool(NamedTuple):
    """A training tool whose loss is known to be a mean or a sum, with the names that identify it.

    A training matches if it has all of these. A name that ends with a dot stands for a whole package.
    """

    loss: str
    model: str
    dataset: str = ""
    script: str = ""


#: Each weighs all examples alike. A detector does not, because it divides by the objects of its batch.
KNOWN_TOOLS = (
    KnownTool("mean", model="timm.models.", dataset="timm.data.dataset.ImageDataset", script="train.py"),
    KnownTool("mean", model="diffusers.models.unets.unet_2d.UNet2DModel", script="train_unconditional.py"),
)


def known_loss(model: torch.nn.Module, dataset: object) -> str:
    """Return "mean" or "sum", or "" for any other training. A subclass may have another loss, and does not match."""
    script = Path(sys.argv[0]).name
    for tool in KNOWN_TOOLS:
        has_model = any(_is_named(module, tool.model) for module in (model, *model.children()))
        if has_model and _is_named(dataset, tool.dataset) and tool.script in ("", script):
            return tool.loss
    return ""


def _is_named(value: object, name: str) -> bool:
    own_name = f"{type(value).__module__}.{type(value).__qualname__}"
    if not name or name.endswith("."):
        return own_name.startswith(name)
    return own_name == name
