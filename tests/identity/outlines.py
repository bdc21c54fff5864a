"""Outlines of small scripts, made in the test's own process."""

import ast
import os
import sys
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch.utils.data import DataLoader

from anabranch.identity.comparison import differences
from anabranch.identity.disclosure.outlines import Sealer
from anabranch.identity.outline import outline_of
from anabranch.identity.script import Script

ROWS = [(torch.full((3,), float(number)), number) for number in range(200)]


def network(seed=0, width=32):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(3, width), torch.nn.LayerNorm(width), torch.nn.Linear(width, 2))


def fine_tuned(by=0.02):
    model = network()
    with torch.no_grad():
        model[0].weight.mul_(1 + by * torch.randn_like(model[0].weight))
    return model


def outline(*args, after=0, ignored=(), group="", draw=0, **named):
    """As the host gets it."""
    return Sealer(
        changed(unsealed(*args, **named), after=after, ignored=list(ignored), group=group, draw=draw)
    ).outline


def usual_outline():
    """Return a copy of `outline()`, which is computed only once."""
    return Sealer(_usual().model_copy(deep=True)).outline


@cache
def _usual():
    return changed(unsealed(), after=0, ignored=[], group="", draw=0)


def unsealed(
    model=None, rows=ROWS, batch=8, steps=100, rate=0.01, words="", environment=(), optimizer=None, **script
):
    """The modules, arguments and threads of pytest are not the script's."""
    model = model or network()
    source = SimpleNamespace(digests={"the script": "0"}, texts=set(environment), trees=[ast.parse("")])
    with (
        patch("anabranch.identity.outline.SourceCode", lambda parsed_bytes: source),
        patch.object(sys, "argv", ["train.py", *words.split()]),
        patch.object(sys, "_current_frames", dict),
        patch.dict(os.environ, environment),
    ):
        optimizers = [optimizer or torch.optim.AdamW(model.parameters(), rate)]
        return outline_of(Script(DataLoader(rows, batch), steps, **script), model, optimizers)


def changed(outline, **fields):
    return outline.model_copy(update=fields)


def kinds(ours, theirs=None):
    return [one.kind for one in differences(ours, theirs or outline(), "job 1")]
