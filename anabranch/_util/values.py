"""Parses numbers with units, paths and quoted text from any user input, and formats measurements.

A plain number has the unit in its key's suffix (`every_s`, `journal_mb`); text may give its own ("5 min"). Parsers
raise a ValueError that lists the allowed forms.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from pathlib import Path

from anabranch.errors import UsageError

_NUMBER = r"(\d[\d_]*(?:\.\d*)?(?:e[+-]?\d+)?|\.\d+(?:e[+-]?\d+)?)"
_PART = re.compile(rf"\s*{_NUMBER}\s*([^\W\d_]*)\s*", re.IGNORECASE)
_RATE = re.compile(rf"{_NUMBER}\s*([kMGT]?)(?:(bit)(?:/s|ps)?|(b)ps|(B/s))", re.IGNORECASE)

_PREFIXES = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}
_SECONDS = {
    **dict.fromkeys(("", "s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), 1e-3),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86_400.0),
}
_BYTES = {
    **{f"{prefix}{end}": factor for prefix, factor in _PREFIXES.items() for end in ("", "b") if prefix},
    **{f"{prefix}ib": 1024.0**power for power, prefix in enumerate("kmgt", 1)},
    **dict.fromkeys(("b", "byte", "bytes"), 1.0),
}
_COUNTS = {**_PREFIXES, "b": 1e9, "thousand": 1e3, "million": 1e6, "billion": 1e9}
_QUOTES = {"'": "'", '"': '"', "‘": "’", "“": "”", "`": "`"}


def seconds(text: str) -> float:
    """A duration: `300`, `5 min`, `1h30m`."""
    return _sum(text, _SECONDS, 'a duration: seconds, or a number with ms, s, min, h or d, as in "5 min"')


def minutes(text: str) -> float:
    """Parse a duration into minutes."""
    return _sum(text, _as_one(_SECONDS, 60.0), 'a duration: minutes, or a number with s, min or h, as in "90 s"')


def hours(text: str) -> float:
    """Parse a duration into hours."""
    return _sum(text, _as_one(_SECONDS, 3600.0), 'a duration: hours, or a number with min, h or d, as in "2 d"')


def megabytes(text: str) -> float:
    """A size in 10⁶ bytes: `500`, `2 GB`, `512 MiB`."""
    return _sum(
        text, _as_one(_BYTES, 1e6), 'a size: 10⁶ bytes, or a number with kB, MB, GB, MiB or GiB, as in "2 GB"'
    )


def count(text: str) -> float:
    """A large number: `125M`, `1e9`, `7B`."""
    return _sum(text, _COUNTS, 'a number, as 125e6, "125M" or "7B"')


def bytes_per_s(text: str) -> float:
    """Parse a positive bandwidth: `20Mbit`, `20 Mbit/s`, `2.5 MB/s`."""
    found = _RATE.fullmatch(text.strip())
    # Reject spellings that could mean either bits or bytes.
    if found and (found[3] or found[4] == "b" or (found[5] or "").startswith("B")):
        speed = float(found[1]) * _PREFIXES[found[2].lower()] / (1 if found[5] else 8)
        if speed > 0:
            return speed
    raise ValueError("a rate is a number above 0 and kbit, Mbit or Gbit, as in 20Mbit (or kB/s, MB/s, GB/s)")


def with_unit(key: str, value: object) -> object:
    """Text as a number in the unit that the key's name ends with; anything else stays as it is."""
    read = next((read for ending, read in _BY_ENDING.items() if key.endswith(ending)), None)
    if read is None or not isinstance(value, str):
        return value
    number = read(value)
    if number.is_integer():
        return int(number)
    return number


#: Parsers by key suffix. The first match applies.
_BY_ENDING: Mapping[str, Callable[[str], float]] = {
    "bytes_per_s": bytes_per_s,
    "_per_s": count,
    "_s": seconds,
    "_mb": megabytes,
    "hours_per_day": hours,
    "minutes": minutes,
    "_hours": hours,
    "parameters": count,
    "_tokens": count,
}


def unquoted(text: str) -> str:
    """Strip whitespace, a byte order mark, and the enclosing quotes that `docker --env-file` keeps."""
    bare = text.strip("\ufeff \t\r\n")
    if len(bare) > 1 and _QUOTES.get(bare[0]) == bare[-1]:
        return bare[1:-1].strip()
    return bare


def folder(typed: str | Path) -> Path:
    """Expand `~` (shells skip it in `--dir=~/runs`), and match the Unicode normalization on disk (macOS differs)."""
    try:
        return _on_disk(Path(typed).expanduser())
    except RuntimeError:
        raise UsageError(f"{str(typed)!r}: no home folder is known for that ~; write the whole path") from None


def _on_disk(path: Path) -> Path:
    if str(path).isascii() or path.exists() or path == path.parent:
        return path
    parent = _on_disk(path.parent)
    spelled = (parent / unicodedata.normalize(form, path.name) for form in ("NFC", "NFD"))
    return next((found for found in spelled if found.exists()), parent / path.name)


def _sum(text: str, units: Mapping[str, float], allowed: str) -> float:
    """Sum a sequence of numbers with units. Only a lone number may omit its unit."""
    parts = list(_PART.finditer(text))
    whole = "".join(part[0] for part in parts) == text
    if not parts or not whole or any(part[2].lower() not in units or (not part[2] and parts[1:]) for part in parts):
        raise ValueError(f"expected {allowed}")
    return sum(float(part[1]) * units[part[2].lower()] for part in parts)


def _as_one(units: Mapping[str, float], unit: float) -> dict[str, float]:
    """Rescale `units` to `unit`, which becomes the default."""
    return {name: factor / unit for name, factor in units.items()} | {"": 1.0}


def brief(number: float, digits: int = 2) -> str:
    """Format a number with `digits` significant digits and no exponent."""
    return f"{Decimal(f'{number:.{digits}g}').normalize():f}"


def count_text(count: int, noun: str) -> str:
    """Return a text such as "1 file" or "1,200 files"."""
    if count == 1:
        return f"1 {noun}"
    return f"{count:,} {noun}s"


def list_some(names: Sequence[str], limit: int = 5) -> str:
    """Return a text such as "a, b and 3 more"."""
    text = ", ".join(names[:limit])
    if len(names) > limit:
        text += f" and {len(names) - limit:,} more"
    return text


def size_text(value: float) -> str:
    """Format a number of bytes in decimal units, such as `1.5 MB`."""
    for limit, unit in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB")):
        if value >= limit:
            return f"{brief(value / limit, 3)} {unit}"
    return f"{brief(value / 1e3, 3)} kB"


def rate_text(bytes_per_s: float) -> str:
    """Format a rate in bits per second, such as `100 Mbit/s`."""
    bits = 8 * bytes_per_s
    if bits >= 1e9:
        return f"{brief(bits / 1e9)} Gbit/s"
    return f"{brief(bits / 1e6, 3)} Mbit/s"


def duration_text(seconds: float) -> str:
    if seconds >= 2 * 3600:
        return f"{brief(seconds / 3600)} h"
    if seconds >= 120:
        return f"{seconds / 60:.0f} min"
    if seconds >= 0.1:
        return f"{brief(seconds)} s"
    return f"{brief(1000 * seconds)} ms"
