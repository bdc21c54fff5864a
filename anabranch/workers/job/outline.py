"""Describes what a script would train, before it joins, so that the host can tell one job from another."""

from __future__ import annotations

import hashlib
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from anabranch.queue.protocol.host import Outline
from anabranch.workers.job.admission import Script
from anabranch.workers.job.comparison import digest, exact_values, float_summary, group_settings, optimizer_settings
from anabranch.workers.job.notes import rank_and_size
from anabranch.workers.job.order import is_stream, plain_loader, seeded
from anabranch.workers.model.description import described
from anabranch.workers.model.fingerprint import fingerprint, frozen_tensors, is_readable
from anabranch.workers.model.tensors import plain_name, unwrapped

TENSORS = 32  # that are sampled among the trained ones, and again among the frozen ones
EXAMPLES = 8  # as many as joining compares
MORE_EXAMPLES = 64  # Neighboring folds differ in few places.
MOST_SETTINGS = 100
_TEXT = 200

# Options that suit a machine or concern only its output, by the words in their names.
_LOCAL = re.compile(
    r"batch|accum|worker|proc|thread|gpu|cuda|device|rank$|world|node|host|port$|url|server|vllm|offload|cache|"
    r"memory|checkpoint|compile|liger|kernel|flash|attn|paged|padding_free|precompute|precision|bf16|fp16|dtype|"
    r"dir|path|file|root|folder|name|output|save|log(?!it)|eval|val_|report|hub|token$|wandb|project|resume|"
    r"verbose|debug|progress|version|epoch|steps|seed|^_"
)


def portable(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the scalar options that decide what is learned, and are therefore the same on every machine."""
    values = ((str(name), getattr(value, "value", value)) for name, value in options.items())
    plain = ((name, value) for name, value in values if isinstance(value, bool | int | float | str))
    return {
        name: f"{value:.6g}" if isinstance(value, float) else str(value)
        for name, value in plain
        if not _LOCAL.search(name) and not (isinstance(value, str) and not re.fullmatch(r"[\w.+-]{1,40}", value))
    }


def outline_of(script: Script, model: torch.nn.Module, optimizers: Sequence[Any], after: int) -> Outline:
    loader, ranks = plain_loader(script.loader), rank_and_size()[1]
    micro = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None) or 1
    trained = {plain_name(name): p for name, p in unwrapped(model).named_parameters() if p.requires_grad}
    settings = optimizer_settings(optimizers) | dict(script.settings)
    settings |= {} if script.start else group_settings(optimizers)
    if not script.own_data:  # A site's options may describe its data.
        settings |= {name: value for name, value in script.options.items() if name not in settings}
    settings |= {"seed": str(script.seed)} if script.is_seeded else {}
    return Outline(
        after=after,
        steps=max(1, script.steps),
        batch=micro * ranks * script.accumulation,
        devices=ranks * script.devices,
        resumes=script.start > 0,
        layout=digest([(name, tuple(p.shape)) for name, p in trained.items()]),
        parameters=sum(p.numel() for p in trained.values()),
        trained=_samples({name: p for name, p in trained.items() if is_readable(p)}),
        frozen=_samples(frozen_tensors(model)),
        own_data=script.own_data,
        settings=_bounded(settings),
        details=_bounded(_details(model)),
        arguments=digest(sys.argv[1:]),
        **({} if is_stream(loader) else _data(loader.dataset)),  # Reading a stream might use it up.
    )


def _samples(tensors: Mapping[str, torch.Tensor]) -> dict[str, Any]:
    return {name[-_TEXT:]: sample for name, sample in fingerprint(tensors, TENSORS).items()}


def _bounded(texts: Mapping[str, str]) -> dict[str, str]:
    return {_text(name): _text(value) for name, value in list(texts.items())[:MOST_SETTINGS]}


def _text(value: str) -> str:
    return value.encode(errors="backslashreplace").decode()[-_TEXT:]


def _data(dataset: Any) -> dict[str, Any]:
    described: dict[str, Any] = {"examples": len(dataset), "data": {}}
    if isinstance(dataset, Subset):
        described["data"]["split"] = digest(np.asarray(dataset.indices).tolist())
    first, second = _examples(dataset, EXAMPLES), _examples(dataset, EXAMPLES)
    if (values := float_summary(first)) == float_summary(second):  # An augmentation may have its own generator.
        described["values"] = values
    if (exact := list(map(exact_values, first))) == list(map(exact_values, second)):
        more = [exact_values(example) for example in _examples(dataset, MORE_EXAMPLES)]
        described["data"] |= {"samples": digest(exact), "content": digest(more)}
    return described


def _examples(dataset: Any, count: int) -> list[Any]:
    try:
        with seeded(0):
            return [dataset[place] for place in np.linspace(0, len(dataset) - 1, count).astype(int).tolist()]
    except (LookupError, TypeError, NotImplementedError):  # A custom sampler may use other keys.
        return []


def _details(model: torch.nn.Module) -> dict[str, str]:
    description, details = described(model), {}
    if name := description.get("name"):
        details["model"] = name if name.count("/") == 1 and not name.startswith(("/", ".")) else Path(name).name
    with suppress(AttributeError, OSError, TypeError):  # A notebook has no file.
        file = Path(sys.modules["__main__"].__file__)  # type: ignore[arg-type]
        details["script"] = file.parent.name if file.name == "__main__.py" else file.name
        lines = [line for line in file.read_bytes().splitlines() if not line.startswith(b"#!")]
        details["source"] = hashlib.sha256(b"\n".join(lines)).hexdigest()
    for config in (*description.get("adapters", {}).values(), description.get("architecture", {})):
        details = portable(config) | details
    return dict(reversed(details.items()))  # The last ones are cut off.
