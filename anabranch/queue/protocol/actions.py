"""Operator commands, shared by the CLI, status page and API. `orchestrator/core/operators.py` implements them."""

from __future__ import annotations

from typing import Literal, NamedTuple

#: An action's argument: nothing, a member's name, or a setting and its value.
Takes = Literal["nothing", "member", "setting"]


class Kind(NamedTuple):
    takes: Takes
    help: str


Action = Literal["pause", "resume", "checkpoint", "stop", "set", "drain", "drop", "admit"]

ACTIONS: dict[Action, Kind] = {
    "pause": Kind("nothing", "Pause synchronization until `resume`. Workers keep training."),
    "resume": Kind("nothing", "Resume synchronization."),
    "checkpoint": Kind("nothing", "Write a checkpoint now."),
    "stop": Kind("nothing", "Stop the run: write a final checkpoint, and make all members leave."),
    "set": Kind("setting", "Change a setting at run time, such as rounds.quorum."),
    "drain": Kind("member", "Ask a member to finish its step, send its last work and leave. It may rejoin."),
    "drop": Kind("member", "Remove a member now, reject its pending work, and ban its name until `admit`."),
    "admit": Kind("member", "Lift a member's ban or quarantine."),
}
