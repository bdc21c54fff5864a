"""`anabranch demo --adapter`: a language model that people know, and what it learns in two minutes.

It learns to answer questions about Python the way Python's own documentation does: briefly. The questions are made
from what is installed, so nothing but the model is fetched.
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
    "bisect", "collections", "functools", "glob", "heapq", "itertools", "math", "os", "os.path", "random", "re",
    "shutil", "statistics", "textwrap", "time",
)  # fmt: skip
_LONGEST = 160  # characters of an answer
_FILES = (".safetensors", ".json", ".txt", ".model", ".jinja")  # that a model and its tokenizer are loaded from


def question(name: str) -> str:
    return f"What does {name} do in Python?"


def write_questions(path: Path) -> None:
    """One for each function that is documented with a sentence, as JSON lines."""
    rows = ({"prompt": question(name), "completion": said} for name, said in _documented() if name != ASKED)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def _documented() -> Iterator[tuple[str, str]]:
    homes: dict[str, Any] = {kind.__name__: kind for kind in _TYPES}
    homes |= {name: importlib.import_module(name) for name in _MODULES}
    for where, home in homes.items():
        for name in sorted(getattr(home, "__all__", dir(home))):
            thing = getattr(home, name, None)
            said = inspect.cleandoc(getattr(thing, "__doc__", None) or "").partition("\n\n")[0].replace("\n", " ")
            sentence = said[:1].isupper() and " " in said and "->" not in said and len(said) <= _LONGEST
            if callable(thing) and not name.startswith("_") and sentence:
                yield f"{where}.{name}", said


def adapter_task(model: str, questions: Path) -> dict[str, Any]:
    """The run's `task`."""
    options = {
        "model": model, "data": str(questions), "chat": True, "lora": True, "context": 96, "batch": 2,
        "learning_rate": 1e-3, "final_learning_rate": 1e-4, "warmup_tokens": 0, "total_tokens": 20_000,
    }  # fmt: skip
    return {"name": "hf", "options": options}


def fetch(model: str) -> Iterator[str]:
    """Have a model of the hub on this machine; yields what is about to be fetched, if anything is. `UsageError` if
    that cannot be done."""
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
    except Exception as error:  # of the network, of the hub, of the name
        said = " ".join(str(error).split())[:200]
        raise UsageError(f"cannot fetch {model} from huggingface.co: {said}; name a folder with --model") from None
