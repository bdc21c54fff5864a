"""Groups the commands and options in `--help`, with the common ones first."""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand

#: The top-level commands by purpose.
COMMANDS = {
    "Train your script on several machines": "launch attach status gpu-check demo",
    "Host a run yourself": "up url synchronizer merger",
    "Join a run": "worker evaluator",
    "Inspect": "workers events runs doctor report",
    "Control": "pause resume checkpoint stop set drain drop admit restore remove",
    "Access and data": "invite invitations revoke acl share preview",
    "Use the model": "jobs checkpoints sample export",
    "Study": "simulate chaos replay calibrate hours",
}


def summary_of(help_text: str) -> str:
    """Return the whole first paragraph, where click would cut it off at the end of the line."""
    return " ".join(help_text.partition("\n\n")[0].split())


class GroupedCommand(TyperCommand):
    """Lists ungrouped options first, then one section for each `rich_help_panel`."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        super(TyperCommand, self).format_help(ctx, formatter)  # Older releases of typer would draw their own panels.

    def format_options(self, ctx: Any, formatter: Any) -> None:
        groups: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
        for parameter in self.get_params(ctx):
            if parameter.param_type_name == "option":
                group = getattr(parameter, "rich_help_panel", None) or "Options"
            else:
                group = "Arguments"
            record = parameter.get_help_record(ctx)
            if record is not None:
                groups.setdefault(group, []).append(record)
        for title, records in groups.items():
            if records:
                with formatter.section(title):
                    formatter.write_dl(records)
