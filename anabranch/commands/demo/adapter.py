"""`anabranch demo --adapter`: fine-tunes a pretrained model to answer Python questions as briefly as the docs do.

The questions are generated from local docstrings, so only the model is downloaded.
"""

from __future__ import annotations

import importlib
import inspect
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ASKED = "str.upper"  # is asked before and after, and never trained on
_TYPES = (str, bytes, bytearray, list, tuple, dict, set, frozenset, int, float)
_MODULES = (
    "bisect",
    "collections",
    "functools",
    "glob",
    "heapq",
    "itertools",
    "math",
    "os",
    "os.path",
    "random",
    "re",
    "shutil",
    "statistics",
    "textwrap",
    "time",
)
_LONGEST = 160  # characters of an answer
_FILES = (".safetensors", ".json", ".txt", ".model", ".jinja")  # model and tokenizer files


def question(name: str) -> str:
    return f"What does {name} do in Python?"


def write_questions(path: Path) -> None:
    """Write a question for each function with a short docstring, as JSON lines."""
    rows = ({"prompt": question(name), "completion": text} for name, text in _documented() if name != ASKED)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def _documented() -> Iterator[tuple[str, str]]:
    """Yield the name and the summary of each function of the chosen types and modules that has a short one."""
    owners: dict[str, Any] = {kind.__name__: kind for kind in _TYPES}
    owners |= {name: importlib.import_module(name) for name in _MODULES}
    for where, owner in owners.items():
        for name in sorted(getattr(owner, "__all__", dir(owner))):
            thing = getattr(owner, name, None)
            text = inspect.cleandoc(getattr(thing, "__doc__", None) or "").partition("\n\n")[0].replace("\n", " ")
            sentence = text[:1].isupper() and " " in text and "->" not in text and len(text) <= _LONGEST
            if callable(thing) and not name.startswith("_") and sentence:
                yield f"{where}.{name}", text


def adapter_task(model: str, questions: Path) -> dict[str, Any]:
    """Return the run's `task` table, which trains a LoRA adapter on these questions."""
    options = {
        "model": model,
        "data": str(questions),
        "chat": True,
        "lora": True,
        "context": 96,
        "batch": 2,
        "learning_rate": 1e-3,
        "final_learning_rate": 1e-4,
        "warmup_tokens": 0,
        "total_tokens": 20_000,
    }
    return {"name": "hf", "options": options}


def fetch(model: str) -> Iterator[str]:
    """Download a hub model unless it is cached, yielding a progress line first. Raises `UsageError` on failure."""
    from huggingface_hub import HfApi, get_hf_file_metadata, hf_hub_download, hf_hub_url, try_to_load_from_cache

    if Path(model).is_dir() or isinstance(try_to_load_from_cache(model, "model.safetensors"), str):
        return
    try:
        names = [file.rfilename for file in HfApi().model_info(model).siblings or ()]
        names = [name for name in names if "/" not in name and name.endswith(_FILES)]
        size = sum(get_hf_file_metadata(hf_hub_url(model, name)).size or 0 for name in names)
        yield f"fetching {model} from huggingface.co, {size / 1e6:,.0f} MB"
        for name in names:
            hf_hub_download(model, name)
    except Exception as error:  # a network error, hub error or invalid name
        text = " ".join(str(error).split())[:200]
        raise UsageError(f"cannot fetch {model} from huggingface.co: {text}; name a folder with --model") from None
