"""Operator commands, shared by the CLI, status page and API. `orchestrator/core/operators.py` implements them."""

from __future__ import annotations

from typing import Literal, NamedTuple

#: An action's argument: nothing, a member's name, or a setting and its value.
Takes = Literal["nothing", "member", "setting"]


class ActionInfo(NamedTuple):
    """The kind of argument and the help text of an operator's command."""

    takes: Takes
    help: str


Action = Literal["pause", "resume", "checkpoint", "stop", "set", "drain", "drop", "admit"]

ACTIONS: dict[Action, ActionInfo] = {
    "pause": ActionInfo("nothing", "Pause synchronization until `resume`. Workers keep training."),
    "resume": ActionInfo("nothing", "Resume synchronization."),
    "checkpoint": ActionInfo("nothing", "Write a checkpoint now."),
    "stop": ActionInfo("nothing", "Stop the run: write a final checkpoint, and make all members leave."),
    "set": ActionInfo("setting", "Change a setting at run time, such as rounds.quorum."),
    "drain": ActionInfo("member", "Ask a member to finish its step, send its last work and leave. It may rejoin."),
    "drop": ActionInfo("member", "Remove a member now, reject its pending work, and ban its name until `admit`."),
    "admit": ActionInfo("member", "Lift a member's ban or quarantine."),
}
