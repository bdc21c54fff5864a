"""Describes what a script would train, so that it can be told from every other experiment."""

from __future__ import annotations

import copy
import hashlib
import logging
import os
import platform
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from anabranch.hook.options import LaunchOptions, launched
from anabranch.identity.configuration import configuration_of, group_settings, optimizer_options, optimizer_settings
from anabranch.identity.dataset import DatasetSummary, summary_of
from anabranch.identity.inputs import inputs_of
from anabranch.identity.script import Script
from anabranch.identity.side_inputs import side_inputs
from anabranch.inspection.captured_values import CapturedValues
from anabranch.inspection.content import Content
from anabranch.inspection.machine import short_digest
from anabranch.inspection.source_code import PARSED_BYTES, QUICKLY_PARSED_BYTES, SourceCode
from anabranch.queue.protocol.host import OUTLINE_REVISION, Input, Outline
from anabranch.trials.dataset_reads import IrreversibleRead, is_stateful, reads_undone
from anabranch.trials.probe import probed_loss
from anabranch.trials.state_restore import has_other_threads
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.model.description import described
from anabranch.workers.model.fingerprint import fingerprint, frozen_tensors, is_readable, sample
from anabranch.workers.model.tensors import plain_name, unwrapped
from anabranch.workers.sampling.examples import digest
from anabranch.workers.sampling.order import BatchOrder, is_stream, plain_loader

log = logging.getLogger("anabranch.worker")

SAMPLED_TENSORS = 32  # that are sampled among the trained ones, and again among the frozen ones
PROBED_EXAMPLES = 2  # examples, which fit wherever a micro-batch does
MAX_ENTRIES = 400  # of one table, so that the outline fits into a visit
_MAX_TEXT = 100


def outline_of(
    script: Script, model: torch.nn.Module, optimizers: Sequence[Any], batches: Sequence[Any] = ()
) -> Outline:
    """Rank 0 calls this alone. `batches` are the first ones of a stream, if they were read."""
    loader = plain_loader(script.loader)
    ranks = rank_and_size()[1]
    # An unchanged loop is compared only with the other workers of its job, and never gets an earlier job's result.
    source = SourceCode(parsed_bytes=QUICKLY_PARSED_BYTES if script.is_unchanged_loop else PARSED_BYTES)
    micro = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None) or 1
    local = {"micro-batch": micro, "accumulation": script.accumulation, "loader processes": loader.num_workers}
    local["devices"] = ranks * script.devices
    inputs = inputs_of(sys.argv[1:], source.texts, local | dict(script.local))
    description = described(model)
    launch = launched() or LaunchOptions("")
    details = _details(description)
    if not (script.is_unchanged_loop or script.own_data or launch.are_alike):  # These get no earlier launch's job.
        details |= side_inputs(inputs, source, launch.ignore)
    weights = _weights(model, script.precision)
    if not script.has_own_weights:
        weights |= {"trained": {}, "weights": ""}
    return Outline(
        revision=OUTLINE_REVISION,
        steps=max(1, script.steps),
        batch=micro * ranks * script.accumulation,
        micro_batch=micro,
        adapts_batch=script.adapts_batch,
        devices=ranks * script.devices,
        resumes=script.start > 0,
        own_data=script.own_data,
        settings=_bounded(_settings(script, optimizers)),
        configuration=_bounded(_configuration(script, description, optimizers) | _dropout(model)),
        details=_bounded(details),
        arguments=digest(sys.argv[1:]),
        code=_bounded(source.digests),
        inputs=_bounded_inputs(inputs),
        ignored=launch.ignore,
        group=launch.group,
        draw=launch.draw,
        draw_group=launch.draw_group,
        seeds_its_model=script.seeds_its_model,
        **weights,
        **_behavior(script, model, optimizers, batches),
    )


def _settings(script: Script, optimizers: Sequence[Any]) -> dict[str, str]:
    settings = optimizer_settings(optimizers) | dict(script.settings)
    if not script.start:  # A checkpoint has changed these.
        # An unchanged loop joins at the first step that its scaler allows, which differs between machines.
        settings |= group_settings(optimizers, with_rates=not script.is_unchanged_loop)
    for name, value in script.options.items():
        settings.setdefault(name, value)
    if script.is_seeded:
        settings["seed"] = str(script.seed)
    return settings


def _configuration(script: Script, description: Mapping[str, Any], optimizers: Sequence[Any]) -> dict[str, str]:
    found = dict(script.configuration) | optimizer_options(optimizers)
    for name, adapter in description.get("adapters", {}).items():
        # PEFT builds some of its lists from sets.
        options = {
            key: sorted(value, key=str) if isinstance(value, list) else value for key, value in adapter.items()
        }
        prefix = "the adapter's " if name == "default" else f"adapter {name}'s "
        found |= configuration_of(options, prefix)
    return found | configuration_of(description.get("architecture", {}), "the model's ")


def _dropout(model: torch.nn.Module) -> dict[str, str]:
    """The probe of the loss turns it off."""
    layers = (module for module in model.modules() if isinstance(module, torch.nn.modules.dropout._DropoutNd))
    rates = list(dict.fromkeys(layer.p for layer in layers if layer.p))
    return configuration_of({"the model's dropout": rates or 0})


def _weights(model: torch.nn.Module, precision: str) -> dict[str, Any]:
    """Return the outline's fields about the model's initial weights, and about the platform that has made them."""
    named = {plain_name(name): parameter for name, parameter in unwrapped(model).named_parameters()}
    trained = {name: parameter for name, parameter in named.items() if parameter.requires_grad}
    device = next(iter(trained.values()), torch.empty(0)).device
    if device.type == "cuda":
        hardware = torch.cuda.get_device_name(device)
    else:
        hardware = device.type
    decoder = getattr(sys.modules.get("PIL"), "__version__", "")
    software = platform.machine(), torch.backends.cpu.get_cpu_capability(), torch.__version__, np.__version__, decoder
    readable = {name: parameter for name, parameter in trained.items() if is_readable(parameter)}
    frozen = frozen_tensors(model)
    return {
        "layout": digest([(name, tuple(parameter.shape)) for name, parameter in trained.items()]),
        "parameters": sum(parameter.numel() for parameter in trained.values()),
        "trained": _samples(readable),
        "frozen": _samples(frozen),
        "weights": short_digest(b"".join(sample(tensor).tobytes() for tensor in (readable | frozen).values())),
        "quantized": any(
            parameter.element_size() == 1 or not parameter.is_floating_point() for parameter in named.values()
        ),
        "platform": short_digest(
            str([hardware, software, precision, sorted({str(parameter.dtype) for parameter in named.values()})])
        ),
    }


def _behavior(
    script: Script, model: torch.nn.Module, optimizers: Sequence[Any], batches: Sequence[Any]
) -> dict[str, Any]:
    """Describe the data, the values that the training can read, and its loss."""
    loader = plain_loader(script.loader)
    dataset: Any = loader.dataset
    roots = {"the model": model, "the optimizer": list(optimizers), "the loader": loader, **script.holds}
    captured = CapturedValues(roots, without=[dataset, *model.parameters()])
    of_data = CapturedValues({"content": script.draws or dataset}, without=model.parameters())
    digests = captured.digests()
    if (
        script.is_unchanged_loop
    ):  # Its first forward pass has changed buffers and caches, with this worker's augmentations.
        digests = {key: digest for key, digest in digests.items() if not digest.startswith("~")}
    digests |= {f"the dataset's {key}": digest for key, digest in of_data.digests().items()}
    layers = [
        type(module).__name__ for module in model.modules() if type(module).__module__.startswith("torch.nn.modules")
    ]
    digests["the model's layers"] = f"!{short_digest(str(layers))}"
    launch = launched() or LaunchOptions("")
    unchecked = []
    if not (captured.is_complete and of_data.is_complete):
        unchecked.append("all of the script's objects")
    if is_stream(loader):
        summary = DatasetSummary()
        probed = f"a stream in batches of {loader.batch_size}"
        if batches:
            summary.add(probed, Content(batches[:1]))
        unchecked.append("the whole stream")
    else:
        summary = _summary(script, dataset, of_data, captured.arrays)
        order = BatchOrder(loader, 1)
        count = min(PROBED_EXAMPLES, order.micro)
        probed = f"{count} examples"
        if isinstance(dataset, Subset):
            summary.digests["split"] = digest(np.asarray(dataset.indices).tolist())
        if isinstance(order.style, int):
            summary.digests[f"order on {rank_and_size()[1]} ranks"] = str(order.style)
        if not summary.is_complete:
            unchecked.append("every example")

    def batch() -> Any:
        if is_stream(loader):
            return copy.deepcopy(batches[0])
        examples = copy.deepcopy([dataset[number * len(dataset) // count] for number in range(count)])
        return loader.collate_fn(examples if loader.batch_sampler is not None else examples[0])

    loss = None
    # The probe takes seconds, and tells nothing if the workers are alike. A loss may need all ranks.
    if script.loss is not None and rank_and_size()[1] == 1 and not launch.are_alike and not is_stateful(dataset):
        loss = probed_loss(model, script.loss, batch, captured.including(of_data))
    return {
        "examples": None if is_stream(loader) else len(dataset),
        "data": summary.digests,
        "values": summary.values,
        "sketches": summary.sketches,
        "held": _bounded(digests),
        "losses": {} if loss is None else {probed: loss},
        "unchecked": unchecked,
    }


def _summary(script: Script, dataset: Any, of_data: CapturedValues, arrays: Mapping[str, Any]) -> DatasetSummary:
    if script.draws is None and is_stateful(dataset):
        if has_other_threads():  # One of them may be reading the dataset.
            return DatasetSummary()
        with suppress(IrreversibleRead), reads_undone(dataset):
            return summary_of(dataset, of_data, arrays, is_drawn=True)
        return DatasetSummary()
    launch = launched() or LaunchOptions("")
    was_sent = bool(launch.own_folder) and not launch.first_folder  # by one launcher, to all workers
    is_quick = script.is_unchanged_loop and was_sent
    return summary_of(dataset, of_data, arrays, is_drawn=script.draws is not None, is_quick=is_quick)


def _samples(tensors: Mapping[str, torch.Tensor]) -> dict[str, Any]:
    return {name[-2 * _MAX_TEXT :]: digest for name, digest in fingerprint(tensors, SAMPLED_TENSORS).items()}


def _bounded(texts: Mapping[str, str]) -> dict[str, str]:
    """Shorten a table. Whatever does not fit still counts, through a digest."""
    entries = [(_text(name), _text(value)) for name, value in texts.items()]
    if len(entries) > MAX_ENTRIES:
        entries.sort(key=lambda entry: (entry[1].startswith("?"), entry[0]))
        entries[MAX_ENTRIES:] = [(f"one of {len(entries)} entries", f"?{short_digest(str(entries[MAX_ENTRIES:]))}")]
    return dict(entries)


def _bounded_inputs(inputs: Mapping[str, Input]) -> dict[str, Input]:
    entries = [(_text(name), entry) for name, entry in inputs.items()]
    rest = [(name, entry.digest) for name, entry in entries[MAX_ENTRIES:] if entry.role == "value"]
    if rest:
        entries.insert(MAX_ENTRIES, ("a further setting", Input(name="further", digest=short_digest(str(rest)))))
    return dict(entries[: MAX_ENTRIES + 1])


def _text(value: str) -> str:
    text = value.encode(errors="backslashreplace").decode()
    if len(text) <= _MAX_TEXT:
        return text
    return f"{text[:_MAX_TEXT]}… #{short_digest(text)}"


def _libraries() -> str:
    """A package's metadata folder has its version, which may stay the same if it comes from a folder or from git."""
    found: list[object] = []
    for folder in sorted(
        {one for path in sys.path for one in Path(path).glob("*.dist-info")}, key=lambda one: one.name
    ):
        found.append(folder.name)
        with suppress(OSError):
            if os.path.lexists(folder / "direct_url.json"):
                found.append((folder / "RECORD").read_bytes())
    return short_digest(str(found))


def _details(description: Mapping[str, Any]) -> dict[str, str]:
    """Return the names by which people recognize the job, and digests of the script's text and its libraries."""
    details = {"libraries": _libraries()}
    name = description.get("name")
    if name:
        if name.count("/") == 1 and not name.startswith(("/", ".")):
            details["model"] = name
        else:
            details["model"] = Path(name).name
    with suppress(AttributeError, OSError, TypeError):  # A notebook has no file.
        file = Path(sys.modules["__main__"].__file__)  # type: ignore[arg-type]
        if file.name == "__main__.py":
            details["script"] = file.parent.name
        else:
            details["script"] = file.name
        lines = [line for line in file.read_bytes().splitlines() if not line.startswith(b"#!")]
        details["source"] = hashlib.sha256(b"\n".join(lines)).hexdigest()
    return details
