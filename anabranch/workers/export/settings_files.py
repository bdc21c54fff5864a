"""Writes an export's tokenizer, preprocessor and generation settings as the first worker had them in training.

The base model supplies each group of files that the run did not store, and a vocabulary that was too large to store.
"""

from __future__ import annotations

import json
import logging
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from anabranch.checkpoints.reading import Restored
from anabranch.workers.export.origin import folder_of
from anabranch.workers.model.saved_files import GENERATION, OMITTED, TOKENIZER, unpack

log = logging.getLogger("anabranch.export")

_TOKENIZER_CONFIG = "tokenizer_config.json"
_VOCABULARY = (
    "vocab.json",
    "vocab.txt",
    "merges.txt",
    "normalizer.json",
    "tokenizer.model",
    "spiece.model",
    "spm.model",
    "sentencepiece.bpe.model",
    "source.spm",
    "target.spm",
)
_TOKENIZER = (
    TOKENIZER,
    _TOKENIZER_CONFIG,
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
    *_VOCABULARY,
)
_PREPROCESSOR = ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json")
_GROUPS = ((GENERATION,), _TOKENIZER, _PREPROCESSOR)  # The files of a group must come from one source.
BESIDE_CONFIG = tuple(name for group in _GROUPS for name in group)


def stored_files(restored: Restored) -> dict[str, str]:
    """Return the settings files that the first worker has stored with the run, by name."""
    if "files" not in restored.description:
        return {}
    return unpack(restored.description["files"])


def write_settings(
    out: Path, restored: Restored, base: Path | None, *, prefer_base: bool = False, adapter: bool = False
) -> None:
    """Write the files. `base` is the base model's folder, and `prefer_base` lets its files replace the run's. An
    `adapter` folder gets only the stored tokenizer and preprocessor, as PEFT reads nothing else."""
    files = stored_files(restored)
    if adapter:
        files.pop(GENERATION, None)
    elif base is not None:
        for group in _GROUPS:
            if files.keys().isdisjoint(group) or (prefer_base and any((base / name).is_file() for name in group)):
                files = {name: text for name, text in files.items() if name not in group}
                _copy(group, base, out)
    if GENERATION in files:
        files[GENERATION] = _with_cache(files[GENERATION])
    for name, text in files.items():
        (out / name).parent.mkdir(parents=True, exist_ok=True)
        (out / name).write_text(text, encoding="utf-8")
    if _TOKENIZER_CONFIG in files and not _complete_tokenizer(out, restored, files, base):
        for name in _TOKENIZER:
            (out / name).unlink(missing_ok=True)
        log.warning(
            "no tokenizer is exported: its vocabulary was too large to store, and %s does not provide it here. Name "
            "a folder with that tokenizer with --config, or save the tokenizer into the export",
            restored.description.get("processor") or "the base model",
        )


def _copy(names: Iterable[str], source: Path, out: Path) -> None:
    for name in names:
        if (source / name).is_file():
            shutil.copyfile(source / name, out / name)


def _with_cache(generation: str) -> str:
    """Training disables the KV cache, which would make generation slow."""
    settings = json.loads(generation)
    if settings.get("use_cache") is False:
        del settings["use_cache"]
    return json.dumps(settings, indent=2) + "\n"


def _complete_tokenizer(out: Path, restored: Restored, files: Mapping[str, str], base: Path | None) -> bool:
    """Add the parts that were not stored. Returns whether the result has the vocabulary of training."""
    stored = json.loads(files.get(TOKENIZER, "{}"))
    if stored and OMITTED not in stored.values():
        return True
    origin = restored.description.get("processor")
    for source in (base, origin, None):  # None: the stored files may be complete without a tokenizer.json.
        if isinstance(source, str):
            folder = folder_of(restored, source, [*_TOKENIZER, "config.json"])
        else:
            folder = source
        try:
            if folder is not None:
                _take_vocabulary(out, folder, stored, files)
            if _has_vocabulary(out, restored.description.get("vocabulary")):
                return True
        except Exception as error:  # Tokenizers raise many kinds, and the next source may work.
            log.debug("the tokenizer in %s cannot be used: %s", folder, error)
    return False


def _take_vocabulary(out: Path, folder: Path, stored: Mapping[str, Any], files: Mapping[str, str]) -> None:
    """Write the stored tokenizer, and complete what it omits from the tokenizer in `folder`."""
    if not stored:
        _copy((name for name in _VOCABULARY if name not in files), folder, out)
        return
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    original = json.loads(tokenizer.backend_tokenizer.to_str())
    whole = {key: original[key] if value == OMITTED else value for key, value in stored.items()}
    (out / TOKENIZER).write_text(json.dumps(whole, ensure_ascii=False), encoding="utf-8")


def _has_vocabulary(folder: Path, wanted: object) -> bool:
    from transformers import AutoTokenizer

    from anabranch.workers.model.fingerprint import vocabulary_of

    return wanted in (None, vocabulary_of(AutoTokenizer.from_pretrained(folder, trust_remote_code=False)))
