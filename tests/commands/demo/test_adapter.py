"""Where the model of `anabranch demo --adapter` comes from, and what it is taught."""

from __future__ import annotations

import json
import sys
from types import SimpleNamespace

import pytest

from anabranch.commands.demo.adapter import _LONGEST, ASKED, fetch, write_questions
from anabranch.errors import UsageError

FILES = {"model.safetensors": 250_000_000, "tokenizer.json": 2_000_000, "onnx/model.json": 7, "model.bin": 9}


@pytest.fixture
def hub(monkeypatch):
    """Models of huggingface.co, and what was fetched of them."""
    hub = SimpleNamespace(here=None, fetched=[])

    class Hub:
        def model_info(self, model):
            if model != "owner/name":
                raise OSError(f"no such\n  model: {model}")
            return SimpleNamespace(siblings=[SimpleNamespace(rfilename=name) for name in FILES])

    library = SimpleNamespace(
        HfApi=Hub,
        try_to_load_from_cache=lambda model, name: hub.here,
        hf_hub_url=lambda model, name: name,
        get_hf_file_metadata=lambda url: SimpleNamespace(size=FILES[url]),
        hf_hub_download=lambda model, name: hub.fetched.append((model, name)),
    )
    monkeypatch.setitem(sys.modules, "huggingface_hub", library)
    return hub


def test_a_model_is_fetched_once_and_only_what_is_loaded(hub, tmp_path):
    said = []
    for line in fetch("owner/name"):
        said.append((line, list(hub.fetched)))
    assert said == [("fetching owner/name from huggingface.co, 252 MB", [])], "before it takes its time"
    assert hub.fetched == [("owner/name", "model.safetensors"), ("owner/name", "tokenizer.json")]
    assert list(fetch(str(tmp_path))) == [], "a folder is there"
    hub.here = "/cache/model.safetensors"
    assert list(fetch("owner/name")) == []
    assert len(hub.fetched) == 2


def test_a_model_that_cannot_be_fetched_is_one_line(hub):
    with pytest.raises(UsageError, match=r"^cannot fetch x/y from huggingface\.co: no such model: x/y; name"):
        list(fetch("x/y"))


def test_questions_have_brief_answers(tmp_path):
    write_questions(tmp_path / "questions.jsonl")
    rows = [json.loads(line) for line in (tmp_path / "questions.jsonl").read_text("utf-8").splitlines()]
    said = {row["prompt"]: row["completion"] for row in rows}
    assert len(said) > 200
    assert f"What does {ASKED} do in Python?" not in said
    assert said["What does math.sqrt do in Python?"] == "Return the square root of x."
    assert not [prompt for prompt in said if "._" in prompt]
    assert all(answer[0].isupper() and len(answer) <= _LONGEST and "\n" not in answer for answer in said.values())
