"""The keys of digests. Without the key, the host cannot test a guess against a digest.

- The *script's key* comes from the script's code and from `ANABRANCH_KEY`. All workers of a job have it.
- The *machine's key* is random, and never leaves the machine. Its digests show only whether a value is the same as
  it was before on that machine.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import numpy as np

from anabranch._util.files import write_atomically
from anabranch._util.values import folder
from anabranch.inspection.source_code import digest_of, script_file

VARIABLE = "ANABRANCH_KEY"
PROJECTIONS = 6

_STRETCH = 2**14  # of scrypt. A script's digest has only 40 bits, and the user's key may be a weak one.


@dataclass(frozen=True)
class Key:
    """A secret for keyed digests (HMAC), with which workers compare values that the host cannot guess."""

    secret: bytes = field(repr=False)

    @property
    def id(self) -> str:
        return self.digest("the key", 8)

    def digest(self, value: object, digits: int = 16) -> str:
        return hmac.digest(self.secret, str(value).encode(errors="backslashreplace"), "sha256").hex()[:digits]

    def _draws(self, name: str) -> np.random.RandomState:
        return np.random.RandomState(np.frombuffer(bytes.fromhex(self.digest(name, 64)), "<u4"))

    def turned(self, name: str, sketch: Sequence[float]) -> list[float]:
        """Rotate and scale a sketch (`identity/dataset.py`). Relative distances between sketches stay as they are."""
        draws = self._draws(name)
        norm, *projections = sketch or [0.0]
        scale = 10 ** draws.uniform(-6, 6)
        rotation, _ = np.linalg.qr(draws.normal(size=(len(projections),) * 2))
        return [float(f"{scale * number:.10g}") for number in (norm, *rotation @ projections)]

    def blurred(self, means: Sequence[Sequence[float]]) -> list[tuple[float, float]]:
        """Replace means and mean magnitudes by a few sums, which differ by about their relative difference."""
        if not means:
            return []
        mean, magnitude = np.array(means, float).T
        numbers = np.concatenate([mean / (magnitude + 1e-7), np.log(np.abs(magnitude) + 1e-7)])
        draws = self._draws(f"{numbers.size} means")
        sums = draws.normal(size=(PROJECTIONS, numbers.size)) @ numbers / (2 * np.sqrt(numbers.size))
        return [(float(number), 1.0) for number in sums + draws.uniform(-1e3, 1e3, PROJECTIONS)]


def users_key() -> str:
    return os.environ.get(VARIABLE, "")


@cache
def key_of(code: str, users: str) -> Key:
    """`code` is a digest of the script, which the host gets only under this key."""
    return Key(hashlib.scrypt(os.fsencode(f"{code} {users}"), salt=b"anabranch", n=_STRETCH, r=8, p=1))


def script_key() -> Key:
    return key_of(digest_of(script_file()), users_key())


@cache
def machine_key() -> Key:
    """A machine without a writable cache folder has another key in each process."""
    secret = secrets.token_bytes(32)
    with suppress(OSError, RuntimeError):
        file = folder(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "anabranch" / "machine-key"
        if not file.exists():
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(file, secret, is_private=True)
        stored = file.read_bytes()
        if len(stored) == len(secret):
            return Key(stored)
    return Key(secret)
