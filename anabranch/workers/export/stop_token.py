"""Makes an exported model stop at the end of its turn. A base model's config names only the end of a document."""

from __future__ import annotations

import json
import logging
from pathlib import Path

from anabranch.workers.data.chat_templates import stop_tokens

log = logging.getLogger("anabranch.export")


def add_stop_token(folder: Path) -> None:
    """Add the chat template's end-of-turn token to the folder's generation config, if it is missing."""
    if not (folder / "tokenizer_config.json").is_file():
        return
    path = folder / "generation_config.json"
    try:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        if path.is_file():
            config = json.loads(path.read_text(encoding="utf-8"))
        else:
            config = {}
    except Exception as error:  # the weights are still worth exporting
        log.warning("the export's end-of-turn token is not checked, because its tokenizer does not load: %s", error)
        return
    stops = stop_tokens(tokenizer, config.get("eos_token_id", tokenizer.eos_token_id))
    if stops:
        config.pop("_from_model_config", None)  # transformers would rebuild such a config from config.json
        path.write_text(json.dumps({**config, "eos_token_id": stops}, indent=2) + "\n", encoding="utf-8")
