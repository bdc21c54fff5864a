"""Renders conversations and finds the characters to train on.

TRL has a training variant of most published templates that marks the answers. With any other template, an answer is
the text that its message adds to the generation prompt.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from datetime import date
from importlib import import_module
from types import SimpleNamespace
from typing import Any, NamedTuple

from anabranch.errors import UsageError
from anabranch.workers.data.chat_formats import Example, Message
from anabranch.workers.data.records import BadRow

DAY = date(2024, 7, 26)  # fixed date for chat templates, so that the dataset does not change daily
_TODAY = re.compile(r"""\bstrftime_now\(\s*(['"])(.*?)\1\s*\)""")
_MARKER = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_THOUGHT = re.compile("</?think>")
_CALLS = "'tool_calls' of assistant messages"


class Rendered(NamedTuple):
    """A conversation as text, with the ranges of its answers."""

    text: str
    answers: list[tuple[int, int]]  # character ranges, including each answer's terminator
    plain: bool = False  # no template was applied, so the text has no BOS yet


class Renderer:
    """Applies a tokenizer's chat template, or concatenates the messages if it has none."""

    def __init__(self, tokenizer: Any) -> None:
        self.special: dict[str, Any] = tokenizer.special_tokens_map
        self.templates: list[str] = []  # for rows without and with tools
        if tokenizer.chat_template is not None:
            choices: tuple[Any, ...] = (None, [{}])
            self.templates = [_for_training(tokenizer.get_chat_template(tools=tools)) for tools in choices]
        self._jinja = import_module("transformers.utils.chat_template_utils").render_jinja_template

    def render(self, example: Example) -> list[Rendered]:
        """Return the example's sequences and add to its notes what they omit. Raises `BadRow`."""
        attempts = []
        errors = []
        for messages in _spellings(example.messages):
            try:
                found = self._sequences(example, messages)
            except BadRow as error:
                errors.append(error)
                continue
            omitted = set(_omitted(example, "".join(rendering.text for rendering in found), "".join(self.templates)))
            attempts.append((found, omitted))
            if not any(name == _CALLS or name.startswith("'content'") for name in omitted):
                break
        if not attempts:
            raise errors[0]
        found, omitted = min(attempts, key=lambda attempt: (_CALLS in attempt[1], len(attempt[1])))
        if _CALLS in omitted:
            raise BadRow("this model has no chat template that writes these tool_calls")
        if not any(rendering.answers for rendering in found):
            roles = ", ".join(message["role"] for message in example.messages)
            raise BadRow(f"the conversation has no assistant answer to train on; its roles are {roles:.120}")
        example.notes += [f"the model's chat format omits {name}" for name in sorted(omitted)]
        return found

    def _sequences(self, example: Example, messages: list[Message]) -> list[Rendered]:
        answers = [n for n, message in enumerate(messages) if message["role"] == "assistant"]
        trained = [n for n in answers if n >= example.prompt and messages[n].get("weight") != 0]
        if example.plain or not self.templates:
            return [self._concatenated(example.messages, trained)]
        whole = self._apply(example, messages)
        spans = whole.answers
        if trained != answers:
            if len(spans) == len(answers):
                spans = [spans[answers.index(n)] for n in trained]
            else:
                spans = []
        if spans and example.prompt:  # the generation prompt can reach into the first answer, as with `<think>`
            start = _shared(self._apply(example, messages[: example.prompt], prompt=True).text, whole.text)
            spans = [(max(begin, start), end) for begin, end in spans]
        if spans:
            return [Rendered(whole.text, spans)]
        turns = [self._turn(example, messages, n) for n in trained if n]  # an opening greeting has no prompt
        if all(whole.text.startswith(turn.text) for turn in turns):
            return [Rendered(whole.text, [turn.answers[0] for turn in turns])]
        return turns  # the template rewrites earlier turns, so each answer needs its own sequence

    def _turn(self, example: Example, messages: list[Message], index: int) -> Rendered:
        before = self._apply(example, messages[:index], prompt=True).text
        after = self._apply(example, messages[: index + 1]).text
        start = _shared(before, after)
        question, answer = (message["content"].strip() for message in example.messages[index - 1 : index + 1])
        if question and answer and question in before[start:]:  # the texts diverge before the question
            start = max(start, after.rfind(answer))
        return Rendered(after, [(start, len(after))])

    def _apply(self, example: Example, messages: list[Message], *, prompt: bool = False) -> Rendered:
        """Render messages with the chat template, followed by the generation prompt if `prompt` is true."""
        without_tools, with_tools = self.templates
        template = with_tools if "tools" in example.arguments else without_tools
        try:
            texts, spans = self._jinja(
                conversations=[messages],
                chat_template=template,
                add_generation_prompt=prompt,
                return_assistant_tokens_mask=bool(_MARKER.search(template)),
                **self.special | example.arguments,
            )
        except Exception as error:  # a template is a program, and can raise anything for unsupported input
            roles = ", ".join(message["role"] for message in messages)
            raise BadRow(f"this model's chat template rejects a conversation of {roles:.120}: {error}") from None
        return Rendered(texts[0], spans[0] if spans else [])

    def _concatenated(self, messages: list[Message], trained: list[int]) -> Rendered:
        """Render messages without a template. `trained` has the indices of the answers that count."""
        text = ""
        answers = []
        end = self.special.get("eos_token", "")
        for index, message in enumerate(messages):
            start = len(text)
            content = message["content"]
            text += content.removesuffix(end) + end if message["role"] == "assistant" else content
            if index in trained:
                answers.append((start, len(text)))
        return Rendered(text, answers, plain=True)


def stop_tokens(tokenizer: Any, known: int | list[int] | None) -> list[int]:
    """Return `known` plus the token that ends an answer in the chat template, or [] if there is nothing to add."""
    stops = [known] if isinstance(known, int) else list(known or ())
    probe = [{"role": "user", "content": "Question"}, {"role": "assistant", "content": "Answer"}]
    try:
        ending = tokenizer.apply_chat_template(probe, tokenize=False).rsplit("Answer", 1)[1].strip()
        token = tokenizer(ending, add_special_tokens=False)["input_ids"][0]
    except Exception:  # there is no template, it rejects the probe, or it writes nothing after an answer
        return []
    if token in tokenizer.added_tokens_decoder and token not in stops:
        return [*stops, token]
    return []


def _shared(prompt: str, text: str) -> int:
    """Return the length of the beginning that both have in common."""
    if text.startswith(prompt):
        return len(prompt)
    pairs = enumerate(zip(prompt, text, strict=False))
    return next((index for index, (one, other) in pairs if one != other), len(text))


def _for_training(template: str) -> str:
    try:
        variant = import_module("trl.chat_template_utils").get_training_chat_template
        inspect.signature(variant).bind(None, require_prefix_preservation=False)
    except (ImportError, AttributeError, TypeError) as error:  # A fallback would give other tokens than its peers'.
        raise UsageError(f"chat data needs trl 1.20 or later; run: pip install 'trl>=1.20' ({error})") from error
    with suppress(ValueError):  # TRL does not know this template
        template = variant(SimpleNamespace(chat_template=template), require_prefix_preservation=False) or template
    return _TODAY.sub(lambda found: repr(DAY.strftime(found[2])), template)


def _spellings(messages: list[Message]) -> Iterator[list[Message]]:
    """Yield equivalent forms, since some templates need OpenAI's form of tool calls, or content in parts."""
    yield messages
    openai = deepcopy(messages)
    for message in openai:
        for call in message.get("tool_calls", ()):
            message["content"] = message["content"] or None
            call["function"]["arguments"] = json.dumps(call["function"]["arguments"], ensure_ascii=False, default=str)
    if openai != messages:
        yield [{**original, "content": other["content"]} for original, other in zip(messages, openai, strict=True)]
        yield openai
    yield [{**message, "content": [{"type": "text", "text": message["content"]}]} for message in messages]


def _omitted(example: Example, text: str, template: str) -> Iterator[str]:
    """Name the fields that did not reach the text. Templates ignore what they do not know."""
    yield from (repr(name) for name in example.arguments if name not in template)
    for message in example.messages:
        for key, value in message.items():
            if key == "tool_calls":
                used = key in template and all(call["function"]["name"] in text for call in value)
            elif isinstance(value, str):
                pieces = (piece.strip() for piece in _THOUGHT.split(value))
                used = key == "role" or all(
                    p in text or json.dumps(p, ensure_ascii=False)[1:-1] in text for p in pieces
                )
            elif key == "weight":
                used = value in (0, 1)
            else:
                used = f".{key}" in template or f"'{key}'" in template
            if not used:
                yield f"{key!r} of {message['role']} messages"
