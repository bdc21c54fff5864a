"""Says what one script would tell the run, for `anabranch launch --dry-run`."""

from __future__ import annotations

import socket
import textwrap
from collections.abc import Iterable, Mapping
from typing import Any

from anabranch.identity.disclosure.keys import VARIABLE
from anabranch.identity.disclosure.outlines import OMITTED, Sealer
from anabranch.inspection.machine import SCRIPT
from anabranch.queue.protocol.host import Outline

WIDTH = 110


def report(outline: Outline, sealer: Sealer, description: Mapping[str, Any], *, is_loop: bool) -> str:
    """`description` is the model's (`model/description.py`)."""
    sent = sealer.outline
    words = {alias: text.partition(", which")[0] for alias, text in sealer.glossary.items()}
    known = {name: value for name, value in (sent.configuration | sent.settings).items() if name not in words}
    sizes = {"steps": sent.steps, "batch": sent.batch, "examples": sent.examples, "parameters": sent.parameters}
    names = {"machine": socket.gethostname()}
    names |= {name: sent.details[name] for name in ("model", "script") if name in sent.details}
    names |= {f"the model's {part}": description[part] for part in ("name", "processor") if part in description}
    omitted = [words[alias] for alias, entry in sent.inputs.items() if entry.digest == OMITTED]
    hidden = [words[alias] for alias, entry in sent.inputs.items() if entry.digest != OMITTED]
    if sent.own_data:
        data = "this machine's data, under a key that never leaves it"
    else:
        data = "the data"
    counts = f"{len(sent.configuration | sent.settings) - len(known)} further settings", f"{len(sent.held)} variables"
    sections = {
        "As text or numbers": [
            _listed(f"{name} = {value}" for name, value in (names | sizes | known).items() if value is not None),
            _of_the_model(description),
            *_of_the_training(own_data=sent.own_data, is_loop=is_loop),
        ],
        "As tensors": ["the trained weights and their updates, and samples of the frozen weights"],
        "As keyed digests, without their names": [_listed([*hidden, "the code", data, *counts])],
        "Not at all": [_listed([*omitted, "files", "rows", "the text of the code", "the texts of errors"])],
    }
    lines = ["This script would send the following. docs/reference/security.md says who can read it.", ""]
    for title, items in sections.items():
        lines += [
            f"{title}:",
            *(textwrap.fill(item, WIDTH, initial_indent="  - ", subsequent_indent="    ") for item in items),
        ]
    return "\n".join([*lines, "", _about_the_key(outline, has_users_key=sent.has_users_key)])


def _of_the_model(description: Mapping[str, Any]) -> str:
    text = "the names and shapes of the model's tensors"
    if "architecture" in description:
        text += ", its configuration with its label names"
    if "files" in description:
        text += ", and its tokenizer and settings files"
    return text


def _of_the_training(*, own_data: bool, is_loop: bool) -> list[str]:
    metrics = "the metrics that select the best model" if own_data else "the numbers of each evaluation"
    items = [f"losses, learning rates, timings and {metrics}"]
    if is_loop:
        items.append("what the loop passes to state=, job.agree, job.report and its schedulers")
    if is_loop and not own_data:
        items.append("the names of the loop's variables that change, with their numbers and flags")
    return items


def _listed(items: Iterable[str]) -> str:
    return "; ".join(items)


def _about_the_key(outline: Outline, *, has_users_key: bool) -> str:
    if has_users_key:
        return f"The key of the digests comes from the script's code and {VARIABLE}."
    problem = "The key of the digests comes from the script's code. If the host can obtain that code, it"
    if SCRIPT not in outline.code:
        problem = "This program has no script of its own from which a key could come, so the host"
    return textwrap.fill(f"{problem} can test guesses: set {VARIABLE} to the same secret on all workers.", WIDTH)
