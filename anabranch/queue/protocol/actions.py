"""What an operator can ask of a run: command line, page and its API are made of this one table.

What each action does is in `orchestrator/core/operators.py`.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

#: What an action needs to know: nothing, a member's name, or a setting and its value.
Takes = Literal["nothing", "member", "setting"]


class Kind(NamedTuple):
    takes: Takes
    help: str


Action = Literal["pause", "resume", "checkpoint", "stop", "set", "drain", "drop", "admit"]

ACTIONS: dict[Action, Kind] = {
    "pause": Kind("nothing", "Open no more rounds until `resume`; workers train on."),
    "resume": Kind("nothing", "Open rounds again."),
    "checkpoint": Kind("nothing", "Write a checkpoint now, where the synchronizer keeps them."),
    "stop": Kind("nothing", "End the run: a last checkpoint, then every member leaves."),
    "set": Kind("setting", "Change a setting while the run goes on (quorum, grace, inner_steps)."),
    "drain": Kind("member", "Ask a member to finish its step, send its last work and leave; it may come back."),
    "drop": Kind("member", "Throw a member out at once, refuse what it sent, and keep its name out until `admit`."),
    "admit": Kind("member", "Let a name join again that was dropped, or count again that was set aside."),
}
