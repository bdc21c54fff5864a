"""`anabranch export`: writes a checkpoint as a folder for `from_pretrained`. For adapters, see `adapters.py`.

Checkpoints use the in-memory tensor names. If transformers is installed, names and shapes are first validated against
the architecture, then converted as `save_pretrained` would: some models fuse tensors in memory.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
import shutil
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np
from safetensors.numpy import load_file

from anabranch.checkpoints.reading import Restored, read_checkpoint
from anabranch.checkpoints.tensors import write_tensors
from anabranch.errors import CheckpointError, UsageError
from anabranch.model import unflatten
from anabranch.workers.export.adapters import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    PREFIX,
    adapter_of,
    base_of,
    is_adapter,
    is_plain_lora,
)
from anabranch.workers.export.base_model import load_base, published_tensors
from anabranch.workers.export.gguf_adapter import FILE, write_gguf
from anabranch.workers.export.merged_adapter import load_adapter, write_merged
from anabranch.workers.export.model_parts import Tensors, split_parts
from anabranch.workers.export.origin import CONFIG, base_names, folder_of, from_hub, has_weights, local_base
from anabranch.workers.export.rebuilt_adapter import rebuild, write_rebuilt
from anabranch.workers.export.settings_files import BESIDE_CONFIG, write_settings
from anabranch.workers.export.stop_token import add_stop_token
from anabranch.workers.model.revision import pinned_revision

log = logging.getLogger("anabranch.export")

Format = Literal["hf", "safetensors", "gguf", "merged"]
INDEX = "model.safetensors.index.json"
WEIGHTS = "model.safetensors"
WITH_WEIGHTS = (CONFIG, INDEX, "*.safetensors")


@dataclass(frozen=True)
class ExportOptions:
    """The options of `anabranch export`.

    `config` is a config.json or its folder. The default is the run's stored config, or `task.options.model`.
    """

    format: Format = "hf"
    config: Path | None = None
    max_shard_mb: int = 5000  # 10⁶ bytes, as transformers counts


def export_checkpoint(where: str | Path, out: Path, options: ExportOptions | None = None) -> list[str]:
    """Atomically export a checkpoint (or a run directory's newest) to `out`, and return the file names.

    Invalid options raise `UsageError`, and a damaged or mismatched checkpoint `CheckpointError`, before any write.
    """
    options = options or ExportOptions()
    if options.format == "safetensors" and options.config is not None:
        raise UsageError("--config belongs to --format hf; --format safetensors writes tensors only")
    _check_empty(out)
    restored = read_checkpoint(where, keeps="weights")
    log.info("exporting %s, the model after %s tokens", restored.location, f"{restored.tokens:,}")
    tensors: Tensors = dict(unflatten(restored.layout, restored.thetas))
    for tensor in restored.layout.tensors:
        if tensor.kind == "counter":
            tensors[tensor.name] = tensors[tensor.name].astype(np.int64)
    with _appearing(out) as temporary:
        if options.format == "safetensors":
            _write_shards(temporary, tensors, options.max_shard_mb * 1_000_000)
        else:
            tensors, others = split_parts(tensors, restored)
            if is_adapter(tensors) or restored.description.get("adapters"):
                write = _write_adapter
            else:
                write = _write_model
            write(restored, tensors, temporary, options)
            if options.format != "gguf":
                for name, part in others.items():
                    (temporary / name).parent.mkdir(exist_ok=True)
                    _write_shard(temporary / name, part)
    return sorted(path.name for path in out.iterdir())


def _write_model(restored: Restored, tensors: Tensors, out: Path, options: ExportOptions) -> None:
    """Export a checkpoint that holds a whole model, and no adapter."""
    if options.format in ("gguf", "merged"):
        otherwise = "--format hf" + (", and convert_hf_to_gguf.py of llama.cpp" if options.format == "gguf" else "")
        raise UsageError(
            f"--format {options.format} is for adapters, and {restored.location} holds a whole model: use {otherwise}"
        )
    config_path = options.config
    if config_path is None and _has_no_config(restored):
        log.info("the run has no transformers config, so only the tensors are written, for `load_state_dict`")
        _write_shards(out, tensors, options.max_shard_mb * 1_000_000)
        return
    config, folder = _read_config(config_path) if config_path is not None else _config_of_run(restored)
    replaces = config_path is not None and not _is_base(config_path, restored)
    if config_path is not None and not replaces:
        log.info("%s supplies the base model; the settings are those of training", config_path)
        config = _config_of_run(restored)[0]
    if not replaces and (subclass := restored.description.get("subclass")) and not _fits(tensors, config):
        log.info("%s is the script's own class: load the export with that class", subclass["name"])
        tensors = _with_backbone(tensors, config, subclass["backbone"], restored, folder)
        config["architectures"] = [subclass["name"]]
    else:
        tensors = _fitting(tensors, config, restored, folder)
    if config_path is None or config_path.is_dir():
        beside = folder
    else:
        beside = None
    if folder is None:
        beside = from_hub(restored, BESIDE_CONFIG)
    _write_shards(out, tensors, options.max_shard_mb * 1_000_000)
    _write_json(out / CONFIG, _described(config))
    write_settings(out, restored, beside, prefer_base=replaces)
    missing = folder is None and beside is None and "vocabulary" not in restored.description
    if missing and (names := base_names(restored)):
        log.warning("no tokenizer is exported: %s is not on this machine; name it with --config", names[0])
    add_stop_token(out)


def _has_no_config(restored: Restored) -> bool:
    """Whether the model is a script's or a task's own, which neither records a config nor names a base model."""
    named = restored.manifest["spec"].get("task", {}).get("options", {}).get("model")
    return (
        not isinstance(restored.description.get("architecture"), dict) and named is None and not local_base(restored)
    )


def _is_base(config: Path, restored: Restored) -> bool:
    """Whether `--config` only locates the base model of a run that has stored its own settings."""
    return {"files", "architecture"} <= restored.description.keys() and config.is_dir() and has_weights(config)


def _write_adapter(restored: Restored, tensors: Tensors, out: Path, options: ExportOptions) -> None:
    """Write adapters as a folder for PEFT, for llama.cpp, or added to the model that they belong to."""
    adapters = restored.description.get("adapters") or {}
    prefix = restored.description.get("prefix", "")
    listed = restored.description.get("extra", ())
    names = {*listed, *(tensor.name for tensor in restored.layout.tensors if tensor.is_buffer)}
    of_base = {n: t for n, t in tensors.items() if prefix + n in names and adapters.keys().isdisjoint(n.split("."))}
    if of_base and options.format == "gguf":
        raise UsageError(f"--format gguf cannot hold {next(iter(of_base))!r} of the base model: use --format merged")
    tensors = {name: array for name, array in tensors.items() if name not in of_base}
    can_rebuild = all(restored.description.get(key) for key in ("adapters", "architecture"))
    # A checkpoint has a tied tensor once, and PEFT expects it under each of its names.
    tied = any(config.get("ensure_weight_tying") for config in adapters.values()) and options.format != "gguf"
    if can_rebuild and (tied or not is_plain_lora(tensors)):
        write = _write_other_adapter
    else:
        write = _write_lora
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(tie_word_embeddings|tied)")  # `write_merged` unties an adapted head.
        name = write(restored, tensors, of_base, out, options)
    if options.format == "merged":
        write_settings(out, restored, folder_of(restored, name, BESIDE_CONFIG) if name else None)
        add_stop_token(out)
    elif options.format == "hf":
        # PEFT loads every tensor of this file, also those of the base model.
        if of_base:
            for path in out.rglob(ADAPTER_WEIGHTS):
                _write_shard(path, load_file(path) | {PREFIX + n.removeprefix(PREFIX): t for n, t in of_base.items()})
        write_settings(out, restored, options.config and _folder(options.config), adapter=True)


def _folder(path: Path) -> Path:
    return path if path.is_dir() else path.parent


def _write_lora(
    restored: Restored, tensors: Tensors, of_base: Tensors, out: Path, options: ExportOptions
) -> str | None:
    """Write one plain LoRA adapter, and return the name of its base model."""
    task = restored.manifest["spec"].get("task", {})
    kept = restored.description.get("adapters")
    weights, described = adapter_of(tensors, task, options.config, kept)
    name: str | None = described["base_model_name_or_path"]
    revision = pinned_revision(restored.description, name) or described.get("revision")
    if revision:
        described["revision"] = revision
    if options.format == "gguf":
        write_gguf(out / FILE, weights, described, _local(name, revision))
        return name
    folder = out / "adapter" if options.format == "merged" else out
    folder.mkdir(exist_ok=True)
    _write_shard(folder / ADAPTER_WEIGHTS, weights)
    _write_json(folder / ADAPTER_CONFIG, described)
    if options.format == "merged":
        base = load_base(name, revision, restored.description, tensors, of_base)
        write_merged(out, base, load_adapter(base, folder), options.max_shard_mb)
        shutil.rmtree(folder)
    return name


def _write_other_adapter(
    restored: Restored, tensors: Tensors, of_base: Tensors, out: Path, options: ExportOptions
) -> str | None:
    """Export adapters other than one plain LoRA, for which PEFT has to rebuild the model."""
    if options.format == "gguf":
        raise UsageError(
            "--format gguf is for one plain LoRA adapter: use --format merged, and convert_hf_to_gguf.py of llama.cpp"
        )
    description = restored.description
    first = next(iter(description["adapters"].values()))
    name = base_of(restored.manifest["spec"].get("task", {}), options.config, first) or description.get("name")
    base = load_base(name, pinned_revision(description, name) or first.get("revision"), description, tensors, of_base)
    adapted = rebuild(base, description["adapters"], tensors, merging=options.format == "merged")
    if options.format == "merged":
        write_merged(out, base, adapted, options.max_shard_mb)
    else:
        write_rebuilt(out, adapted)
    return name


def _local(model: str | None, revision: str | None) -> Path:
    """The folder of a base model, which may be the one that the hub's cache keeps."""
    if model is None:
        raise UsageError("the base model of these adapters is unknown: name its folder with --config")
    if Path(model).is_dir():
        return Path(model)
    from huggingface_hub import hf_hub_download

    try:
        return Path(hf_hub_download(model, CONFIG, revision=revision)).parent
    except Exception as error:  # a network error, hub error or invalid name
        raise UsageError(
            f"{model}, the base model, is not a local folder: name it with --config. The hub: {error!s:.200}"
        ) from None


# --- config ---------------------------------------------------------------------------------------------------


def _config_of_run(restored: Restored) -> tuple[dict[str, Any], Path | None]:
    """Return the run's stored config, and the model's folder if it exists locally."""
    task = restored.manifest["spec"].get("task", {})
    named = task.get("options", {}).get("model")
    folder = local_base(restored)
    architecture = restored.description.get("architecture")
    if isinstance(architecture, dict):
        # Training disables the KV cache, which would make generation slow.
        return {key: value for key, value in architecture.items() if key != "use_cache"}, folder
    if folder is not None:
        return _read_config(folder)
    raise UsageError(
        f"task.options.model = {named!r} is not a local folder with a {CONFIG}; name one with --config, or use "
        "--format safetensors, which needs none"
    )


def _read_config(source: Path) -> tuple[dict[str, Any], Path]:
    """Return the config that a file or folder holds, and the folder that it is in."""
    path = source / CONFIG if source.is_dir() else source
    try:
        config = json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UsageError(f"--config {source}: {path.name} cannot be read: {error}") from None
    if not isinstance(config, dict) or not isinstance(config.get("model_type"), str):
        raise UsageError(f"--config {source}: {path.name} has no `model_type`; it is not one of a transformers model")
    return config, _folder(source)


def _described(config: Mapping[str, Any]) -> dict[str, Any]:
    """The config with the dtype that is written, as `save_pretrained` does: loading must not round."""
    described = {key: value for key, value in config.items() if key != "torch_dtype"}
    return {**described, "torch_dtype" if "torch_dtype" in config else "dtype": "float32"}


# --- the architecture -----------------------------------------------------------------------------------------


def _fitting(tensors: Tensors, config: Mapping[str, Any], restored: Restored, folder: Path | None) -> Tensors:
    """Validate the tensors against the architecture, drop tied duplicates, and add untrained ones from the base."""
    model = _architecture(config)
    if model is None:
        log.warning("transformers is not installed: names and shapes are not compared with the architecture")
        return tensors
    groups, buffers = _tensors_of(model)
    location = restored.location
    known = {name for names, _ in groups for name in names} | buffers.keys()
    unexpected = [name for name in tensors if name not in known]
    if unexpected:
        raise CheckpointError(
            f"{location} has the tensor {unexpected[0]!r} (one of {len(unexpected)}), which {_named(config)} does "
            "not have; --config must describe the model that was trained"
        )
    for name in buffers.keys() & tensors.keys():
        _check_shape(name, buffers[name], tensors, location)
    needed = [names for names, shape in groups if 0 not in shape]
    if folder is None and any(not tensors.keys() & set(names) for names in needed):
        folder = from_hub(restored, WITH_WEIGHTS)
    tensors = _completed(tensors, needed, list(buffers), folder, model)
    dropped = set[str]()
    for names, shape in groups:
        if 0 in shape:  # nothing of it was trained, and loading it needs nothing
            continue
        dropped |= _check_group([name for name in names if name in tensors], names, shape, tensors, location)
    return _as_saved({name: array for name, array in tensors.items() if name not in dropped}, model)


def _fits(tensors: Tensors, config: Mapping[str, Any]) -> bool:
    """Whether a subclass has trained exactly the tensors of the transformers class that it derives from."""
    try:
        model = _architecture(config)
    except UsageError:  # It derives from no complete model class.
        return False
    if model is None:
        return True
    groups, buffers = _tensors_of(model)
    shapes = {name: shape for names, shape in groups for name in names} | buffers
    complete = all(not tensors.keys().isdisjoint(names) for names, _ in groups)
    return complete and all(shapes.get(name) == array.shape for name, array in tensors.items())


def _with_backbone(
    tensors: Tensors,
    config: Mapping[str, Any],
    backbone: Mapping[str, str] | None,
    restored: Restored,
    folder: Path | None,
) -> Tensors:
    """Add the frozen tensors of a script's own class from the base model."""
    if backbone is None:
        return tensors
    folder = folder or from_hub(restored, WITH_WEIGHTS)
    if folder is None:
        raise UsageError("the run did not train the whole model: name the folder of its base model with --config")
    model = _architecture({**config, "architectures": [backbone["class"]]})
    found = published_tensors(model, folder)
    for names, _ in _tensors_of(model)[0]:  # A tied parameter is saved once.
        trained = any(backbone["prefix"] + name in tensors for name in names)
        for name in names[0 if trained else 1 :]:
            found.pop(name, None)
    return {backbone["prefix"] + name: array for name, array in found.items()} | tensors


def _as_saved(tensors: Tensors, model: Any) -> Tensors:
    """Convert tensors from their names in memory to those of published models."""
    import torch

    try:
        from transformers.core_model_loading import revert_weight_conversion
    except ImportError:  # before transformers 5: as in memory
        return tensors
    found = revert_weight_conversion(model, {name: torch.from_numpy(array) for name, array in tensors.items()})
    return {name: tensor.contiguous().numpy() for name, tensor in found.items()}


def _check_group(
    present: list[str], names: list[str], shape: tuple[int, ...], tensors: Tensors, location: str
) -> set[str]:
    """Validate one parameter under all its tied names, and return the duplicates to omit."""
    if not present:
        also = f" (tied with {', '.join(names[1:])})" if names[1:] else ""
        if names[1:]:
            tied = ""
        else:
            tied = "; if it is tied, pass a config with tie_word_embeddings: true"
        raise CheckpointError(
            f"{location} lacks the tensor {names[0]!r}{also} of the architecture; if it was frozen, pass the folder "
            f"of the base model with its safetensors as --config{tied}"
        )
    for name in present:
        _check_shape(name, shape, tensors, location)
        if not np.array_equal(tensors[name].view(np.uint32), tensors[present[0]].view(np.uint32)):
            raise CheckpointError(
                f"{location}: {present[0]} and {name} differ, but the config ties them: set "
                "tie_word_embeddings: false"
            )
    return set(present[1:])


def _check_shape(name: str, shape: tuple[int, ...], tensors: Tensors, location: str) -> None:
    if tensors[name].shape != shape:
        raise CheckpointError(f"{location}: {name} has shape {tensors[name].shape}, the architecture's has {shape}")


def _completed(
    tensors: Tensors, groups: list[list[str]], buffers: list[str], folder: Path | None, model: Any
) -> Tensors:
    """Add the missing tensors from the base model, as float32 or int64."""
    lacking = {name for names in groups if not any(n in tensors for n in names) for name in names}
    wanted = lacking | {name for name in buffers if name not in tensors}
    if not wanted or folder is None or not has_weights(folder):
        return tensors
    from safetensors import safe_open

    found: Tensors = {}
    for path in sorted(folder.glob("*.safetensors")):
        try:
            with safe_open(path, "pt") as file:
                held = {name: file.get_tensor(name) for name in file.keys() if name in wanted}  # noqa: SIM118
                found |= {n: (t.float() if t.is_floating_point() else t.long()).numpy() for n, t in held.items()}
        except Exception as error:
            raise UsageError(f"{path} cannot be read: {error}") from None
    if any(not {*tensors, *found} & set(names) for names in groups):  # published under names that transformers knows
        loaded = published_tensors(model, folder, needed=lacking)
        found = {name: loaded[name] for name in wanted & loaded.keys()}
    if found:
        log.info("%d tensors that the run did not train (%s …) are taken from %s", len(found), min(found), folder)
    return {**tensors, **found}


def _architecture(config: Mapping[str, Any]) -> Any:
    """The model without its values; None without transformers."""
    try:
        import torch
        import transformers
    except ImportError:
        return None
    version = f"transformers {transformers.__version__}"
    otherwise = "install a version that does, or use --format safetensors"
    if config["model_type"] not in transformers.CONFIG_MAPPING:
        raise UsageError(f"{version} does not know model_type {config['model_type']!r}: {otherwise}")
    architecture = next(iter(config.get("architectures") or ()), None)
    kind = getattr(transformers, architecture or "AutoModelForCausalLM", None)
    if kind is None:
        raise UsageError(f"{version} does not know {architecture} (the config's `architectures`): {otherwise}")
    make = kind if architecture else kind.from_config
    try:
        with torch.device("meta"):  # shapes without memory
            return make(transformers.CONFIG_MAPPING[config["model_type"]].from_dict(dict(config)))
    except Exception as error:  # an invalid config can raise anything
        raise UsageError(f"--config: {version} cannot build {_named(config)} from it: {error}") from error


def _tensors_of(model: Any) -> tuple[list[tuple[list[str], tuple[int, ...]]], dict[str, tuple[int, ...]]]:
    """Each parameter's names (several: tied; the one that is saved first) and shape, and buffers that are saved."""
    groups: dict[int, tuple[list[str], tuple[int, ...]]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        groups.setdefault(id(parameter), ([], tuple(parameter.shape)))[0].append(name)
    saved = model.state_dict().keys()
    return list(groups.values()), {n: tuple(b.shape) for n, b in model.named_buffers() if n in saved}


def _named(config: Mapping[str, Any]) -> str:
    return str(next(iter(config.get("architectures") or ()), config["model_type"]))


# --- writing --------------------------------------------------------------------------------------------------


def _check_empty(out: Path) -> None:
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise UsageError(f"{out} already exists and is not an empty folder; name a new one")


@contextmanager
def _appearing(out: Path) -> Iterator[Path]:
    """Yield a temporary folder that becomes `out` on success. An existing empty folder is filled instead of replaced,
    since it may be a symlink, a mount point or a shell's working directory."""
    is_there = out.is_dir()
    out = out.absolute()
    place = out if is_there else out.parent
    place.mkdir(parents=True, exist_ok=True)
    temporary = place / f".{out.name}.{secrets.token_hex(4)}.partial"
    temporary.mkdir()
    try:
        yield temporary
        if is_there:
            for path in sorted(temporary.iterdir(), key=lambda path: path.suffix == ".json"):  # configs last
                path.rename(out / path.name)
            temporary.rmdir()
        else:
            temporary.rename(out)
    except BaseException:
        shutil.rmtree(temporary, ignore_errors=True)
        raise


def _write_shards(folder: Path, tensors: Tensors, limit: int) -> None:
    """One file, or numbered ones of at most `limit` bytes (a larger tensor has one of its own) and their index."""
    shards = _split(tensors, limit)
    if len(shards) == 1:
        _write_shard(folder / WEIGHTS, tensors)
        return
    weight_map: dict[str, str] = {}
    for number, shard in enumerate(shards, start=1):
        file = f"model-{number:05d}-of-{len(shards):05d}.safetensors"
        _write_shard(folder / file, shard)
        weight_map |= dict.fromkeys(shard, file)
    total = sum(array.nbytes for array in tensors.values())
    _write_json(folder / INDEX, {"metadata": {"total_size": total}, "weight_map": weight_map})


def _split(tensors: Tensors, limit: int) -> list[Tensors]:
    """Divide the tensors, in order, into shards of at most `limit` bytes. A larger tensor gets its own."""
    shards: list[Tensors] = [{}]
    filled = 0
    for name, array in tensors.items():
        if shards[-1] and filled + array.nbytes > limit:
            shards.append({})
            filled = 0
        shards[-1][name] = array
        filled += array.nbytes
    return shards


def _write_shard(path: Path, tensors: Tensors) -> None:
    with path.open("wb") as file:
        write_tensors(file, tensors, {"format": "pt"})  # transformers insists on it
        file.flush()
        os.fsync(file.fileno())


def _write_json(path: Path, value: object) -> None:
    with path.open("w", encoding="utf-8") as file:
        file.write(json.dumps(value, indent=2) + "\n")
        file.flush()
        os.fsync(file.fileno())
