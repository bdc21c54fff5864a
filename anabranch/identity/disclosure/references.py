"""Replaces the texts in a loop's records by references, which only a worker that has the same text can resolve.

A word is referred to only if it is a literal of the script. Any other word may be a secret, so the record merely says
that there is one. The key of a dictionary is always referred to, because the other worker may have computed it too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Set
from typing import Any

from anabranch.identity.disclosure.keys import Key

WITHHELD = "#"  # also begins a reference


class DictKey(str):
    """A dictionary key in the path to a script's value. Unlike a variable's name, it may be private data."""

    __slots__ = ()


class References:
    """Replaces private texts by keyed digests, which only a worker that has the same text can resolve."""

    def __init__(self, key: Key, literals: Callable[[], Set[str]], own_keys: Callable[[], Iterable[str]]) -> None:
        """Both functions are slow, and most records need neither."""
        self._key = key
        self._literals = literals
        self._own_keys = own_keys
        self._texts: dict[str, str] = {}  # by reference

    def of(self, text: str) -> str:
        return WITHHELD + self._key.digest(text)

    def text(self, reference: str, *, is_key: bool = False) -> str:
        """Raises `KeyError` if this script lacks the text. Earlier releases have stored the text itself."""
        if not reference.startswith(WITHHELD):
            if is_key:
                return reference
            return self.text(self.of(reference))
        self._texts = self._texts or {self.of(text): text for text in self._literals()}
        if is_key and reference not in self._texts:
            return {self.of(text): str(text) for text in self._own_keys()}[reference]
        return self._texts[reference]

    def shown(self, reference: str) -> str:
        """Return the literal that this refers to, or ""."""
        try:
            return self.text(reference)
        except KeyError:
            return ""

    def hidden_change(self, change: list[Any]) -> list[Any]:
        """`loop/state/values.py` describes a change."""
        path, action, value, old = change
        return [self.hidden_path(path), action, self.hidden(value), self.hidden(old)]

    def revealed_change(self, change: list[Any]) -> list[Any] | None:
        """Return None if this script lacks one of its texts."""
        path, action, value, old = change
        try:
            revealed = [self.revealed_path(path), action, self.revealed(value), self.revealed(old)]
        except KeyError:
            return None
        if any(map(is_reference, revealed[0])):
            return None
        return revealed

    def hidden(self, value: Any) -> Any:
        """`value` comes from `values.encoded`."""
        return _mapped(value, lambda word: self.of(word) if word in self._literals() else WITHHELD, self.of)

    def revealed(self, value: Any) -> Any:
        return _mapped(value, self.text, lambda key: self.text(key, is_key=True))

    def hidden_path(self, path: Iterable[Any]) -> list[Any]:
        return [self.of(step) if type(step) is DictKey else step for step in path]

    def revealed_path(self, path: Iterable[Any]) -> tuple[Any, ...]:
        """A reference that cannot be resolved stays, and so names no place in this script."""
        return tuple(map(self._revealed_key, path))

    def _revealed_key(self, key: Any) -> Any:
        try:
            if is_reference(key):
                return DictKey(self.text(key, is_key=True))
            return key
        except KeyError:
            return key


def is_reference(value: Any) -> bool:
    return type(value) is str and value.startswith(WITHHELD)


def _mapped(value: Any, of_word: Callable[[str], str], of_key: Callable[[str], str]) -> Any:
    if not isinstance(value, list):
        if isinstance(value, str):
            return of_word(value)
        return value
    kind, *items = value
    is_key = (kind == "dict" and place % 2 == 0 and isinstance(item, str) for place, item in enumerate(items))
    pairs = zip(items, is_key, strict=True)
    return [kind, *(of_key(item) if key else _mapped(item, of_word, of_key) for item, key in pairs)]
