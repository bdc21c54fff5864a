"""Captures the files that a script would save beside its weights, in a form that fits the model description.

Every member reads the description, so it is small. A large vocabulary stays out of it, and an export takes that from
the tokenizer's origin. Everything that a script changes (added tokens, the template, settings) is kept.
"""

from __future__ import annotations

import base64
import hashlib
import json
import logging
import tempfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from anabranch.errors import CheckpointError

log = logging.getLogger("anabranch.worker")

TOKENIZER = "tokenizer.json"
GENERATION = "generation_config.json"
MODULES = "modules.json"  # marks the folder of a SentenceTransformer
OMITTED = "omitted"  # stands for a large part of tokenizer.json
OUTSIDE = "optimizer_only."  # starts the names of parameters that are not in the model
MAX_PACKED = 120_000  # characters
_MAX_UNPACKED = 64 * 1024 * 1024  # bytes
_TEXT = (".json", ".jinja", ".txt")
_OF_WEIGHTS = ("config.json", "adapter_config.json", "model.safetensors.index.json")  # An export writes these itself.
_VOCABULARIES = ("vocab.json", "vocab.txt", "merges.txt", "normalizer.json")


def is_sentence_transformer(model: object) -> bool:
    return any(kind.__module__.startswith("sentence_transformers.") for kind in type(model).__mro__)


def saved_files(model: Any, backbone: Any, processor: Any) -> dict[str, str]:
    """Return the text files by path. `backbone` is the transformers model in `model`, or None."""
    generation = getattr(backbone, "generation_config", None)
    modular = backbone is not None and is_sentence_transformer(model)
    if generation is None and processor is None and not modular:
        return {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if modular:
            _save_without_backbone(model, backbone, name)
        elif processor is not None:
            processor.save_pretrained(name)
        if generation is not None:  # `save_pretrained` would refuse settings that `generate` only warns about.
            generation.to_json_file(folder / GENERATION)
        paths = sorted(path for path in folder.rglob("*") if path.suffix in _TEXT)
        files = {path.relative_to(folder).as_posix(): path.read_text(encoding="utf-8") for path in paths}
    return {name: text for name, text in files.items() if name not in _OF_WEIGHTS}


def _save_without_backbone(model: Any, backbone: Any, folder: str) -> None:
    backbone.save_pretrained = lambda *_, **__: None  # Its weights may take gigabytes.
    try:
        model.save(folder, create_model_card=False)
    finally:
        del backbone.save_pretrained


def digests(files: Mapping[str, str]) -> dict[str, str]:
    """Summarize the settings that workers should share. The keys are those that `comparison` knows."""
    parsed = {name: json.loads(text) for name, text in files.items() if name.endswith("config.json")}
    parts = {
        "chat_template": files.get("chat_template.jinja"),
        "preprocessor": parsed.get("preprocessor_config.json") or parsed.get("processor_config.json"),
        "modules": {name: value for name, value in parsed.items() if "/" in name and MODULES in files},
    }
    texts = {key: json.dumps(part, sort_keys=True) for key, part in parts.items() if part}
    return {key: hashlib.sha256(text.encode()).hexdigest()[:16] for key, text in texts.items()}


def pack(files: Mapping[str, str]) -> str:
    """Compress the files, without the vocabulary if they are too large. Raises `ValueError` if that is not enough."""
    if sum(map(len, files.values())) < 8 * MAX_PACKED and len(whole := _compressed(files)) <= MAX_PACKED:
        return whole
    small = {name: text for name, text in files.items() if name not in _VOCABULARIES}
    for part in ("model", "normalizer"):  # SentencePiece's normalizer is a large table.
        if TOKENIZER in small:
            small[TOKENIZER] = json.dumps({**json.loads(small[TOKENIZER]), part: OMITTED})
        packed = _compressed(small)
        if len(packed) <= MAX_PACKED:
            return packed
    raise ValueError(f"they take {len(packed):,} bytes, and at most {MAX_PACKED:,} are stored")


def _compressed(files: Mapping[str, str]) -> str:
    return base64.b64encode(zlib.compress(json.dumps(files).encode())).decode()


def unpack(packed: object) -> dict[str, str]:
    """Invert `pack`. A worker wrote the data, so only text files inside the folder are accepted."""
    try:
        files = dict(json.loads(zlib.decompressobj().decompress(base64.b64decode(str(packed)), _MAX_UNPACKED)))
    except (TypeError, ValueError, zlib.error) as error:
        raise CheckpointError(f"the run's stored settings are damaged ({error}): use --format safetensors") from None
    for name, text in files.items():
        if not is_inside(name) or not name.endswith(_TEXT) or name in _OF_WEIGHTS or not isinstance(text, str):
            raise CheckpointError(f"the run's stored settings have the file {name!r:.80}: use --format safetensors")
    return files


def is_inside(path: object) -> bool:
    """Whether a path stays inside the folder that it is relative to, on any platform."""
    if not isinstance(path, str) or path.startswith("/") or {"\\", ":", "\0"} & set(path):
        return False
    return {".", ".."}.isdisjoint(path.split("/"))
