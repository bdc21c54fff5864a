"""What can be wrong with a run, in sentences: every kind, and those that the core cannot see.

Page, `anabranch status`, log, health check and alerts all show them. `docs/runbook.md` has an entry for every kind;
`diagnosis.py` finds most of them.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

Tone = Literal["bad", "warn", "quiet"]

#: Every kind of finding, most important first. What is quiet needs nobody.
KINDS: dict[str, Tone] = {
    "server": "bad",
    "unfit server": "bad",
    "forgetful server": "bad",
    "no run": "bad",
    "lost run": "bad",
    "no synchronizer": "bad",
    "starting": "quiet",
    "standby": "quiet",
    "stopped": "quiet",
    "no model yet": "quiet",
    "paused": "warn",
    "short pause": "quiet",
    "full server": "warn",
    "no worker": "bad",
    "no data left": "quiet",
    "joining": "quiet",
    "no steps": "bad",
    "below quorum": "warn",
    "standstill": "bad",
    "diverged": "bad",
    "rising loss": "bad",
    "vanished workers": "warn",
    "rounds too fast": "bad",
    "refused work": "bad",
    "doubtful work": "warn",
    "duplicate batches": "warn",
    "dataset size": "warn",
    "wasted work": "warn",
    "unsettled work": "warn",
    "slow network": "warn",
    "wrong books": "warn",
    "stuck worker": "warn",
    "slow steps": "warn",
    "no checkpoint": "warn",
    "lagging replica": "warn",
    "lost merger": "warn",
    "no tape": "warn",
    "disagreeing workers": "quiet",
    "no evaluator": "quiet",
}


class Finding(NamedTuple):
    """One sentence in two halves."""

    kind: str
    says: str  # what is so, and why
    remedy: str  # what changes it, or that nobody has to do anything

    @property
    def sentence(self) -> str:
        return f"{self.says}; {self.remedy}"

    def plain(self) -> dict[str, str]:
        return {**self._asdict(), "tone": KINDS[self.kind]}

    def at(self, address: str) -> Finding:
        """With the commands in it as they are typed for this run."""
        return self._replace(remedy=at(self.remedy, address))


# --- what the core cannot see --------------------------------------------------------------------------------


def server(trouble: str) -> Finding:
    """Redis does not answer, or refuses for now."""
    return Finding("server", trouble, "figures are the last known ones; it goes on by itself once the server is well")


def unfit_server(reason: str) -> Finding:
    return Finding("unfit server", reason, "nothing is written until then; it goes on by itself")


def forgetful_server(reason: str) -> Finding:
    return Finding("forgetful server", reason, "look at the server's log, and whether a proxy hides fail-overs")


def no_run(reason: str) -> Finding:
    return Finding("no run", reason, "start one: anabranch orchestrator URL")


def no_synchronizer() -> Finding:
    return Finding(
        "no synchronizer", "no synchronizer leads this run", "workers train on; start one: anabranch orchestrator URL"
    )


def no_picture() -> Finding:
    return Finding("starting", "starting", "its synchronizer has shown nothing yet; that takes a second or two")


def standby(holder: str | None) -> Finding:
    """The finding of a synchronizer that does not lead. `holder`: who does, if that is known."""
    if holder is None:
        return no_picture()
    return Finding("standby", f"standby: {holder} leads", "this synchronizer takes over if the leader stops")


def no_tape() -> Finding:
    return Finding(
        "no tape",
        "tape.jsonl cannot be written",
        "make room in the run directory; events are kept in Redis until then",
    )


def lagging_replica(copies: int, within_s: float) -> Finding:
    return Finding(
        "lagging replica",
        f"a replica of the server does not keep up: it was copied anew {copies} times in {within_s / 60:.0f} minutes",
        "it cannot take over; raise the server's client-output-buffer-limit: anabranch doctor URL says to what",
    )


def lost_merger(names: Sequence[str], left: int) -> Finding:
    heirs = "others merge" if left else "the synchronizer merges"
    who = several(names)
    return Finding(
        "lost merger",
        f"{who} {'is' if len(names) == 1 else 'are'} gone: {heirs} what {'it' if len(names) == 1 else 'they'} had",
        "nothing is lost; start another one: anabranch merger URL",
    )


# --- as they are shown ---------------------------------------------------------------------------------------


def first(shown: dict[str, Any], finding: Finding) -> None:
    """Put what is more important than all else into a picture of the run (`view.py`)."""
    shown["phase"] = finding.says
    shown["findings"] = [finding.plain(), *shown.get("findings", ())]


def addressed(shown: dict[str, Any], address: str) -> dict[str, Any]:
    """The picture with findings that can be pasted (`at`)."""
    findings = [{**finding, "remedy": at(finding["remedy"], address)} for finding in shown["findings"]]
    return {**shown, "findings": findings}


def at(text: str, address: str) -> str:
    """`text` with the run's address in the place of `URL` in commands; "": they find it without one."""
    return re.sub(r"( ?)\bURL\b", lambda found: address and found[1] + address, text)


def several(names: Sequence[str], most: int = 3) -> str:
    """ "a, b, c and 4 others"."""
    shown, more = list(names[:most]), len(names) - most
    if more > 0:
        return f"{', '.join(shown)} and {more} other{'s' * (more > 1)}"
    return " and ".join([", ".join(shown[:-1]), shown[-1]] if len(shown) > 1 else shown)
