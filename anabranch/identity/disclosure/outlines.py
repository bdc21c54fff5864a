"""Seals a script's outline (`identity/outline.py`), so that it can be compared but not read.

The name of an argument, variable or module becomes an *alias* (`protocol/host.py`), and its value a keyed digest.
The host's messages then contain aliases, which only the script's own worker can turn back into words.

Earlier releases have stored outlines that are not sealed. They contain the digest from which the key is derived, so
the host can seal them itself, and their scripts still find their jobs.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from anabranch.identity.comparison import OF_THE_DATASET, WHOLE_FILE, short_name
from anabranch.identity.disclosure.keys import Key, key_of, machine_key
from anabranch.identity.disclosure.schema import OUTLINE, is_known_setting, is_omitted
from anabranch.inspection.machine import HARDWARE, SCRIPT, is_local, plain_name, short_digest
from anabranch.queue.protocol.host import ALIAS, SIDE_INPUT, Input, Outline

OMITTED = "omitted"

_OF_DATA = re.compile(r"split|order|stream|content|any row")  # words by which the comparison knows a digest


class Sealer:
    """Replaces the private names and values of an outline by aliases and keyed digests.

    Attributes:
        outline: The sealed outline.
        glossary: The words for each alias, with this machine's value where that is short.
    """

    def __init__(self, outline: Outline, users_key: str = "", *, machine: Key | None = None) -> None:
        self._plain = outline
        self.glossary = dict[str, str]()
        key = key_of(outline.code.get(SCRIPT, ""), users_key)
        self._key = key
        self._machine = machine or machine_key()
        self._ignored = {form for name in outline.ignored for form in (name, plain_name(name))}
        self._named = {value[1:] for name, value in outline.held.items() if self._is_shared(name, value)}
        # Release 0.7 knew a script by its exact text, and not by its code.
        older = key_of(outline.details.get("source", ""), users_key)
        has_secret = any(is_omitted(entry.name) or self._is_ignored(entry) for entry in outline.inputs.values())
        settings = outline.settings
        self.outline = Outline(
            **{name: getattr(outline, name) for form in ("clear", "tensors") for name in OUTLINE[form].split()},
            key=key.id,
            has_users_key=bool(users_key),
            settings=self._settings({name: setting for name, setting in settings.items() if is_known_setting(name)}),
            configuration=self._settings(
                outline.configuration
                | {name: setting for name, setting in settings.items() if not is_known_setting(name)}
            ),
            details=dict(self._detail(name, detail, older) for name, detail in outline.details.items()),
            code={
                name if name == SCRIPT else self._alias("a module", name): key.digest(digest)
                for name, digest in outline.code.items()
            },
            inputs=dict(self._input(name, entry) for name, entry in outline.inputs.items()),
            held=self._held(),
            ignored=sorted({*self._ignored, *(key.digest(name, 8) for name in self._ignored)}),
            arguments=(self._machine if has_secret and outline.revision else older).digest(outline.arguments),
            group=outline.group and key.digest(outline.group),
            draw_group=outline.draw_group,  # The launcher has keyed it.
            **self._data(older),
        )

    def _alias(self, kind: str, name: str, short: str = "", value: str = "", key: Key | None = None) -> str:
        """`short` is the name for `launch --ignore`."""
        key = key or self._key
        alias = f"[{kind} {key.digest(short or short_name(name), 8)}{key.digest(name, 8)}]"
        if value and "#" not in value:
            self.glossary[alias] = f"{name}, which is {value} here,"
        else:
            self.glossary[alias] = name
        return alias

    def learn(self, options: Iterable[str]) -> None:
        """Add options that only the job's script may have been given."""
        known = dict(self.glossary)
        for option in options:
            self._alias("an argument", f"argument {option}", plain_name(option))
        self.glossary |= known

    def revealed(self, text: str) -> str:
        return ALIAS.sub(lambda alias: self.glossary.get(alias[0], alias[1]), text)

    def _detail(self, name: str, detail: str, older: Key) -> tuple[str, str]:
        if name.startswith(SIDE_INPUT):
            return SIDE_INPUT + self._alias("an input", name.removeprefix(SIDE_INPUT)), self._key.digest(detail)
        return name, older.id if name == "source" else detail

    def _settings(self, settings: Mapping[str, str]) -> dict[str, str]:
        sealed = {}
        for name, value in settings.items():
            if short_name(name) in self._ignored:
                key = self._machine
            else:
                key = self._key
            digest = f"#{OMITTED if is_omitted(short_name(name)) else key.digest(value)}"
            if is_known_setting(name) and "#" not in value:
                sealed[name] = value
            else:
                sealed[self._alias("a setting", name, value=value)] = digest
        return sealed

    # --- inputs, and the values that they became ----------------------------------------------------------

    def _is_ignored(self, given: Input) -> bool:
        return bool(self._ignored & {plain_name(given.name), given.file})

    def _is_shared(self, name: str, held: str) -> bool:
        """Whether sites compare this value: a number or choice that their code names."""
        return held.startswith("!") and not name.startswith(OF_THE_DATASET)

    def _is_of_the_site(self, given: Input) -> bool:
        """A site's file may hold its records, so an entry counts only if the training reads that very value."""
        is_entry = bool(given.file) and given.digest not in self._named
        return self._plain.own_data and (is_entry or given.role == "path")

    def _digest(self, given: Input) -> str:
        if is_omitted(given.name) and not given.shown:
            return OMITTED
        # An option such as `--num_workers` is often the same on all machines, and the comparison must see that.
        names_the_machine = given.role == "machine" and not is_local(given.name) and not given.shown
        is_excused = self._is_ignored(given) or (names_the_machine and given.digest != short_digest(HARDWARE))
        return (self._machine if is_excused or self._is_of_the_site(given) else self._key).digest(given.digest)

    def _input(self, name: str, given: Input) -> tuple[str, Input]:
        if given.file and self._is_of_the_site(given):
            key = self._machine
        else:
            key = self._key
        if name.startswith("argument"):
            kind = "an argument"
        else:
            kind = "an environment variable"
        if given.file:
            if given.name == "the content":
                kind = WHOLE_FILE
            else:
                kind = "an entry of a settings file"
        alias = self._alias(kind, name, plain_name(given.name), "" if is_omitted(given.name) else given.shown, key)
        sets = list(given.sets)
        if is_local(given.name):
            sets.append("local")
        return alias, Input(
            name=alias,
            digest=self._digest(given),
            shown="#" if given.shown else "",
            role=given.role,
            sets=sets,
            file=given.file and key.digest(given.file, 8),
            content=given.content and (self._machine if self._plain.own_data else key).digest(given.content),
        )

    def _held(self) -> dict[str, str]:
        """A value that repeats an excused input is hidden as that is, unless another input has it too."""
        digests: dict[str, str] = {}
        for given in self._plain.inputs.values():
            usual = self._key.digest(given.digest)
            digest = self._digest(given)
            if digests.get(given.digest) != usual and not self._is_of_the_site(given):
                digests[given.digest] = digest
        sealed = {}
        for name, held in self._plain.held.items():
            is_local_value = self._plain.own_data and not self._is_shared(name, held)
            if is_local_value or short_name(name) in self._ignored:
                key = self._machine
            else:
                key = self._key
            if name.startswith(OF_THE_DATASET):
                kind = f"{OF_THE_DATASET}state"
            else:
                kind = "a variable"
            repeated = digests.get(held[1:]) if key is self._key else None
            sealed[self._alias(kind, name)] = held[:1] + (repeated or key.digest(held[1:]))
        return sealed

    # --- data ---------------------------------------------------------------------------------------------

    def _data(self, older: Key) -> dict[str, Any]:
        outline = self._plain
        key = self._key
        if outline.own_data:
            parts = {name: value for name, value in (outline.data | outline.sketches).items() if name != "content"}
            return {"data": {_part(key, name): self._machine.digest(part) for name, part in parts.items()}}
        keys = {name: older if name == "content" else key for name in outline.data}
        return {
            "data": {_part(keys[name], name): keys[name].digest(value) for name, value in outline.data.items()},
            "sketches": {_part(key, name): key.turned(name, sketch) for name, sketch in outline.sketches.items()},
            "values": older.blurred(outline.values),
        }


def _part(key: Key, name: str) -> str:
    """The name of a digest may contain that of a column."""
    return f"{word[0] if (word := _OF_DATA.search(name)) else 'part'} {key.digest(name, 8)}"


def sealed(outline: Outline) -> Outline:
    """Return a stored outline in its sealed form, as its worker would have sent it."""
    if outline.key:
        return outline
    return Sealer(outline, machine=Key(outline.model_dump_json().encode())).outline


def sealed_description(key: Key, description: Mapping[str, Any]) -> dict[str, Any]:
    """Seal what a `BatchSource` says about the data of a worker that has joined."""
    return {
        name: key.digest(value) if isinstance(value, str) else key.blurred(value)
        for name, value in description.items()
    }
