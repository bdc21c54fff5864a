"""The kinds of findings, and constructors for those detected outside the core (`diagnosis.py` has the rest).

The page, `anabranch status`, logs, health check and alerts show them. `docs/reference/runbook.md` lists every kind.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from anabranch._util.values import count_text

Tone = Literal["bad", "warn", "quiet"]

FINISHED = "the job is finished"
OVER = ("stopped", FINISHED)  # phases that need no synchronizer
JOIN_WITH_SCRIPT = "anabranch launch URL -- python train.py"
_LAUNCH_FOLDER = re.compile(r"\.anabranch/\d+")

#: The severity of every kind of finding, most important first. Quiet ones need no action.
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
    "slow merging": "warn",
    "slow storage": "warn",
    "slow network": "warn",
    "rare merges": "warn",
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
    """A diagnosed problem of a run, with its remedy."""

    kind: str
    says: str  # the problem and its cause
    remedy: str

    @property
    def sentence(self) -> str:
        return f"{self.says}; {self.remedy}"

    def plain(self) -> dict[str, str]:
        return {**self._asdict(), "tone": KINDS[self.kind]}

    def at(self, address: str) -> Finding:
        """Return a copy whose commands contain the run's address."""
        return self._replace(remedy=at(self.remedy, address))


# --- findings detected outside the core ----------------------------------------------------------------------


def server(trouble: str) -> Finding:
    """Redis does not answer, or refuses for now."""
    return Finding(
        "server", trouble, "the last known status is shown; the run resumes automatically when the server recovers"
    )


def unfit_server(reason: str) -> Finding:
    return Finding(
        "unfit server", reason, "nothing is written until this is fixed; the run then resumes automatically"
    )


def forgetful_server(reason: str) -> Finding:
    return Finding("forgetful server", reason, "check the server's log, and whether a proxy hides failovers")


def no_run(reason: str) -> Finding:
    return Finding("no run", reason, "start one: anabranch synchronizer URL")


def no_synchronizer() -> Finding:
    return Finding(
        "no synchronizer",
        "no synchronizer leads this run",
        "workers keep training; start one: anabranch synchronizer URL",
    )


def no_status() -> Finding:
    return Finding(
        "starting", "starting", "the synchronizer has not published a status yet; this takes a second or two"
    )


def standby(holder: str | None) -> Finding:
    """Report that this synchronizer does not lead. `holder` is the leader, if known."""
    if holder is None:
        return no_status()
    return Finding("standby", f"standby: {holder} leads", "this synchronizer takes over if the leader stops")


def no_event_log() -> Finding:
    return Finding(
        "no tape",
        "tape.jsonl cannot be written",
        "free disk space in the run directory; events are kept in Redis until then",
    )


def lagging_replica(copies: int, within_s: float) -> Finding:
    return Finding(
        "lagging replica",
        f"a replica of the server is lagging: it needed {copies} full resyncs in {within_s / 60:.0f} minutes",
        "it cannot take over; raise the server's client-output-buffer-limit to the value that anabranch doctor URL "
        "suggests",
    )


def lost_merger(names: Sequence[str], left: int) -> Finding:
    heirs = "other mergers take" if left else "the synchronizer takes"
    who = several(names)
    return Finding(
        "lost merger",
        f"{who} {'is' if len(names) == 1 else 'are'} gone: {heirs} over {'its' if len(names) == 1 else 'their'} "
        "fragments",
        "nothing is lost; start another one: anabranch merger URL",
    )


# --- presentation --------------------------------------------------------------------------------------------


def first(shown: dict[str, Any], finding: Finding) -> None:
    """Put a finding at the top of a status (`view.py`)."""
    shown["phase"] = finding.says
    shown["findings"] = [finding.plain(), *shown.get("findings", ())]


def addressed(shown: dict[str, Any], address: str) -> dict[str, Any]:
    """Return the status with the run's address in its remedies."""
    findings = [{**finding, "remedy": at(finding["remedy"], address)} for finding in shown["findings"]]
    return {**shown, "findings": findings}


def at(text: str, address: str) -> str:
    """Replace `URL` in commands with the address, or remove it if the address is empty and may be omitted."""
    if _LAUNCH_FOLDER.fullmatch(address):  # Only its launcher has the key that a further worker needs.
        text = text.replace(JOIN_WITH_SCRIPT, "anabranch attach --add MACHINE")
    if not address:
        text = text.replace("export URL", "export DIR")
    return re.sub(r"( ?)\bURL\b", lambda found: address and found[1] + address, text)


def several(names: Sequence[str], most: int = 3) -> str:
    """List names in a sentence, as in "a, b, c and 4 others"."""
    shown = list(names[:most])
    more = len(names) - most
    if more > 0:
        return f"{', '.join(shown)} and {count_text(more, 'other')}"
    if len(shown) > 1:
        return f"{', '.join(shown[:-1])} and {shown[-1]}"
    return "".join(shown)
