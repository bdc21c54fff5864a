"""Converts rows in the common fine-tuning formats to the messages that chat templates expect.

Every non-empty field of a row is either used or named in `Example.notes`.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from anabranch.errors import SpecError
from anabranch.workers.data.records import BadRow, folded

Message = dict[str, Any]

_QUESTIONS = ("prompt", "instruction", "question", "query", "problem", "input")
_ANSWERS = ("completion", "output", "response", "solution", "answer", "chosen")
_LAYOUTS = (  # in order of precedence
    ("messages",),
    ("prompt", "completion"),
    ("instruction", "output"),
    ("question", "answer"),
    ("conversations",),
    ("conversation",),
    *((q, a) for q in _QUESTIONS for a in _ANSWERS),
    ("chosen",),
    ("text",),
)
_MAPPED = ("messages", "prompt", "completion", "context", "system", "history", "tools", "text")
_ROLES = {
    "user": "user",
    "human": "user",
    "system": "system",
    "tool": "tool",
    "observation": "tool",
    "function": "tool",
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai", "function_call"), "assistant"),
}
_EMPTY: tuple[Any, ...] = (None, "", [], {})
EXPECTED = (
    "conversations need one of: messages, conversations, prompt and completion, instruction and output, question and "
    "answer, text; map other names with task.options.columns, such as prompt=title,completion=body"
)


@dataclass
class Example:
    """One training conversation, as the messages that a chat template expects."""

    messages: list[Message] = field(default_factory=list)
    prompt: int = 0  # leading messages that are never trained on
    plain: bool = False  # the text is already formatted, so no template applies
    arguments: dict[str, Any] = field(default_factory=dict)  # for the template, such as `tools`
    notes: list[str] = field(default_factory=list)


def parse_mapping(text: str) -> dict[str, str]:
    """Parse `prompt=title,completion=body` into a map from the file's columns to the standard ones."""
    pairs = [[folded(name) for name in pair.split("=", 1)] for pair in text.split(",") if pair.strip()]
    mapping = {pair[1]: pair[0] for pair in pairs if len(pair) == 2 and pair[0] in (*_MAPPED, *_QUESTIONS, *_ANSWERS)}
    if len(set(mapping.values())) != len(pairs):
        raise SpecError(
            f"task.options.columns = {text!r}: it must be distinct FIELD=COLUMN pairs, such as "
            f"prompt=title,completion=body; the fields are {', '.join(_MAPPED)}"
        )
    return mapping


def renamed(record: Mapping[str, Any], mapping: Mapping[str, str]) -> dict[str, Any]:
    """Normalize and map column names. A column that loses its name to another is kept, so that it is reported."""
    row: dict[str, Any] = {}
    for name in sorted(record, key=lambda name: (folded(name) not in mapping, name != folded(name))):
        key = mapping.get(folded(name), folded(name))
        row[f"{name} (replaced)" if key in row else key] = record[name]
    return row


def layout_of(columns: Collection[str], mapping: Mapping[str, str]) -> tuple[str, ...]:
    """Return the columns that hold the conversation, preferring mapped ones, or () if there are none."""
    fitting = [layout for layout in _LAYOUTS if layout[0] in columns and layout[-1] in columns]
    return max(fitting, key=lambda layout: len({*layout} & {*mapping.values()}), default=())


def example_of(record: Mapping[str, Any], mapping: Mapping[str, str]) -> Example:
    """Convert a row, or raise `BadRow`. The example has no messages if the row is labelled as undesirable."""
    row = renamed(record, mapping)
    layout = layout_of([name for name, value in row.items() if value is not None and name != "text"], mapping)
    if not layout or "text" in mapping.values():
        layout = layout_of(row, mapping)
    if not layout:
        raise BadRow(f"the row lacks a question or an answer; its fields are {', '.join(record) or 'none'}")
    if "completion" in layout and str(row.get("label")).lower() == "false":
        return Example(notes=["the row is skipped because its label is false"])
    if layout == ("text",) or (layout == ("chosen",) and isinstance(_parsed(row["chosen"]), str)):
        example = Example([_message({"role": "assistant", "content": row.pop(layout[0])})], plain=True)
        example.notes.append(f"the column {layout[0]!r} is trained on in full, without a chat template")
    else:
        example = _conversation(row, layout)
    unused = [name for name, value in row.items() if value not in _EMPTY]
    if unused:
        example.notes.append(f"these columns are not used (see task.options.columns): {', '.join(sorted(unused))}")
    return example


def _conversation(row: dict[str, Any], layout: tuple[str, ...]) -> Example:
    """Build an example, removing the fields that it uses from `row`."""
    first = layout[0]
    last = layout[-1]
    explicit = first != last and isinstance(row[first], list)  # the prompt is given as messages
    if first == last:
        prompt = []
        rest = _messages(row.pop(first), first)
    else:
        question = row.pop(first)
        answer = row.pop(last)
        if not isinstance(question, list):
            about = [_text(row.pop(name), name) for name in ("input", "context") if _is_text(row.get(name))]
            question = [{"role": "user", "content": "\n".join([_text(question, first), *filter(None, about)])}]
            if first != "prompt" and not question[0]["content"]:  # an empty prompt asks for unconditional text
                raise BadRow(f"{first} is empty")
        if not isinstance(answer, list):
            answer = [{"role": "assistant", "content": _text(answer, last)}]
        prompt = _messages(question, first)
        rest = _messages(answer, last)
        if rest[: len(prompt)] == prompt:  # preference data often repeats the prompt
            rest = rest[len(prompt) :]
    before = _history(row.pop("history", None))
    system = next((name for name in ("system", "system_prompt") if row.get(name)), None)
    if system and all(message["role"] != "system" for message in before + prompt + rest):
        before.insert(0, {"role": "system", "content": _text(row.pop(system), system)})
    example = Example(before + prompt + rest)
    if explicit:
        example.prompt = len(before + prompt)
    for name, kind in (("chat_template_kwargs", dict), ("tools", list), ("documents", list)):
        value = _parsed(row.get(name))
        if value and isinstance(value, kind):
            example.arguments |= value if isinstance(value, dict) else {name: value}
            del row[name]
    for role in sorted({message["role"] for message in example.messages} - _ROLES.keys()):
        example.notes.append(f"the role {role!r} is unknown, so its messages are not trained on")
    return example


def _history(value: Any) -> list[Message]:
    """Convert Alpaca's earlier turns, which are [question, answer] pairs."""
    turns = _parsed(value)
    if not turns:
        return []
    if isinstance(turns, list) and all(isinstance(turn, list) and len(turn) == 2 for turn in turns):
        turns = [{"role": role, "content": turn[n]} for turn in turns for n, role in enumerate(("user", "assistant"))]
    return _messages(turns, "history")


def _messages(value: Any, name: str) -> list[Message]:
    found = _parsed(value)
    if not found or not isinstance(found, list) or not all(isinstance(message, dict) for message in found):
        raise BadRow(f'{name} = {value!r:.60} must be a list of {{"role": "user", "content": "…"}}')
    return [_message(message) for message in found]


def _message(raw: Message) -> Message:
    """Convert one message to the standard keys and roles, with its content as text. Raises `BadRow`."""
    names = {"from": "role", "value": "content"} if raw.get("role") is None else {}  # ShareGPT
    message = {names.get(folded(key), folded(key)): value for key, value in raw.items() if value is not None}
    role = message.get("role")
    if not isinstance(role, str):
        raise BadRow(f"the message {raw!r:.60} has no role")
    message["role"] = _ROLES.get(folded(role), role)
    source = "content" if role == "function_call" else "function_call"
    calls = _parsed(message.pop("tool_calls", None) or message.pop(source, None))
    if calls:
        message["tool_calls"] = [_tool_call(call) for call in (calls if isinstance(calls, list) else [calls])]
    content = message.get("content", "" if calls else None)
    if message["role"] == "tool" and not _is_text(content):
        content = json.dumps(content, ensure_ascii=False, default=str)
    message["content"] = _text(content, f"the {role} message")
    if message["role"] == "assistant" and not calls and not message["content"].strip():
        raise BadRow("the answer is empty")
    return message


def _tool_call(call: Any) -> dict[str, Any]:
    """Convert a tool call to OpenAI's form, with its arguments parsed. Raises `BadRow`."""
    if isinstance(call, dict) and "function" in call:
        outer = call
    else:
        outer = {"function": call}
    function = outer["function"]
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise BadRow(f"the tool call {call!r:.60} has no function name")
    arguments = _parsed(function.get("arguments") or {})
    return {"type": "function", **outer, "function": {**function, "arguments": arguments}}


def _is_text(value: Any) -> bool:
    """Whether a value is a string, a number or a list of text parts."""
    if isinstance(value, list):
        return all(isinstance(part.get("text") if isinstance(part, dict) else part, str) for part in value)
    return isinstance(value, str | int | float) and value == value  # pandas writes missing values as NaN


def _text(value: Any, name: str) -> str:
    if not _is_text(value):
        raise BadRow(f"{name} is missing" if value is None else f"{name} is not text: {value!r:.60}")
    if isinstance(value, list):
        return "".join(part["text"] if isinstance(part, dict) else f"{part}\n" for part in value)
    if isinstance(value, str):
        return value
    return json.dumps(value)


def _parsed(value: Any) -> Any:
    """Decode a structure that is stored as JSON text, as in a table's cell."""
    try:
        if isinstance(value, str):
            return json.loads(value)
        return value
    except ValueError:
        return value
