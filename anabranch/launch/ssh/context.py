"""What all parts of a launcher share."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from anabranch.errors import MachineFailed
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchPlan, LaunchStage
from anabranch.launch.ssh.phrases import list_some
from anabranch.launch.ssh.plan import variables
from anabranch.launch.ssh.plan.project import Project

MIN_SECRET_LENGTH = 8  # Hiding a shorter value would garble the output.

_PASSWORD_IN_URL = r"(?<=://)[^\s/@:]*:[^\s/@]+(?=@)"


@dataclass
class LaunchContext:
    """One launch, as its running launcher sees it. Whoever changes the `plan` calls `store_plan`."""

    folder: LaunchFolder
    plan: LaunchPlan
    project: Project
    screen: Screen
    sockets: Path  # a private folder with a short path

    def store_plan(self) -> None:
        """Write the plan, so that `anabranch attach` or the same command can continue from here."""
        self.folder.store(self.plan)

    def enter(self, stage: LaunchStage) -> None:
        """Record how far the launch has come."""
        if self.plan.state != stage:
            self.plan.state = stage
            self.store_plan()

    def variables(self) -> dict[str, str]:
        """Return the variables that the machines get. Secrets are not stored, so this process must have them."""
        values = {}
        unset = []
        for name, stored in self.plan.variables.items():
            value = variables.value_of(name) if stored is None else stored
            if value is None:
                unset.append(name)
            else:
                values[name] = value
        if unset:
            raise MachineFailed(
                f"the launch passes on {list_some(unset)}: export that, and run `anabranch attach` again"
            )
        return values

    def secrets(self) -> str:
        """Return a pattern for the values of secret variables, and for the password in any URL."""
        values = [variables.value_of(name) or "" for name, value in self.plan.variables.items() if value is None]
        values.append(self.plan.key)
        patterns = [re.escape(value) for value in values if len(value) >= MIN_SECRET_LENGTH]
        return "|".join([*patterns, _PASSWORD_IN_URL])

    def hide_secrets(self, text: str) -> str:
        """Return the text with each secret replaced by asterisks."""
        return re.sub(self.secrets(), "***", text)
