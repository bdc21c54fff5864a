"""The stages of a round, and their transitions."""

from __future__ import annotations

from typing import Literal

Stage = Literal["collecting", "grace", "overtime", "short", "merging", "merged", "abandoned"]

#: collecting  the quorum was not reached yet
#: grace       it was, and the grace window is open
#: overtime    the same, past the round's deadline: losing the quorum ends the round
#: short       the window ended, but the quorum was lost again (a contribution replaced, K raised)
#: merging     closed: nothing enters it any more
TRANSITIONS: dict[Stage, dict[Stage, str]] = {
    "collecting": {
        "grace": "quorum reached, a called worker is missing",
        "merging": "quorum reached, no worker is missing; refused work renews the version",
        "abandoned": "deadline; no called worker remains; a new timeline",
    },
    "grace": {
        "merging": (
            "the last worker answers, or the window ends (immediately, if it is zero); refused work renews the "
            "version"
        ),
        "overtime": "deadline",
        "short": "the window ends below the quorum",
        "abandoned": "deadline below the quorum; no called worker remains; a new timeline",
    },
    "overtime": {
        "merging": "the last worker answers, or the window ends; refused work renews the version",
        "abandoned": "below the quorum; a new timeline",
    },
    "short": {
        "merging": "the quorum is back; refused work renews the version",
        "abandoned": "deadline; no called worker remains; a new timeline",
    },
    "merging": {"merged": "the new version is uploaded", "abandoned": "the merge failed; a new timeline"},
    "merged": {},
    "abandoned": {},
}

#: Nothing enters a round any more.
OVER: frozenset[Stage] = frozenset({"merging", "merged", "abandoned"})
