"""The synchronizer's side of the token ledger: applied, rejected and lost tokens per (incarnation, fragment).

`processed = applied + rejected + discarded + lost + pending`, in whole tokens, for every fragment: every token
trains all of them. Workers report processed, discarded and pending; only the synchronizer records the other three.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

Column = Literal["applied", "rejected", "lost"]
COLUMNS: tuple[Column, ...] = ("applied", "rejected", "lost")


@dataclass
class Account:
    """The applied, rejected and lost tokens of one worker's incarnation. Each list has one count per fragment."""

    applied: list[int] = field(default_factory=list)
    rejected: list[int] = field(default_factory=list)
    lost: list[int] = field(default_factory=list)

    @classmethod
    def empty(cls, fragments: int) -> Account:
        return cls([0] * fragments, [0] * fragments, [0] * fragments)

    def add(self, column: Column, fragment: int, tokens: int) -> None:
        self.column(column)[fragment] += tokens

    def column(self, column: Column) -> list[int]:
        figures: list[int] = getattr(self, column)
        return figures

    def weighted(self, sizes: Sequence[int]) -> dict[str, Any]:
        """Return each column's parameter-weighted token count."""
        return {column: weighted(self.column(column), sizes) for column in COLUMNS}

    def settled(self, fragment: int) -> int:
        """Tokens of one fragment that have their outcome."""
        return self.applied[fragment] + self.rejected[fragment] + self.lost[fragment]


def imbalance(account: Account, fragment: int, processed: int, discarded: int, pending: int = 0) -> int:
    """Return the tokens unaccounted for: 0 if the ledger balances, or the lost tokens of a dead incarnation."""
    return processed - discarded - pending - account.settled(fragment)


def weighted(figures: Sequence[int], sizes: Sequence[int]) -> float:
    """Return the parameter-weighted mean over fragments."""
    total = sum(sizes)
    if not total:
        return 0.0
    return sum(f * s for f, s in zip(figures, sizes, strict=True)) / total
