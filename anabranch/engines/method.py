"""Decides whether a script asks its job for lockstep. The host may still change that to local steps later."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from anabranch.engines.optimizer.warm_start import is_too_large_to_copy
from anabranch.errors import UsageError
from anabranch.hook.brief import brief_run
from anabranch.workers.session.controls import Controls


class Method(NamedTuple):
    """How a script wants to train. The fields are those of `JobRecipe`."""

    lockstep: bool
    method_reason: str


def setting_of(controls: Controls) -> str:
    """Return the run's `job.method`."""
    incarnation = controls.client.current
    return "local" if incarnation is None else incarnation.settings.job.method


def reason_against_lockstep(setting: str, obstacle: str) -> str:
    """Word an `obstacle`, which completes "the script …". Raises `UsageError` if the user has asked for lockstep."""
    if setting == "lockstep":
        raise UsageError(
            f'the script {obstacle}, which lockstep does not support: start a new run without job.method = "lockstep"'
        )
    return f"the script {obstacle}"


def choose_method(controls: Controls, obstacles: Mapping[str, bool]) -> Method:
    """Prefer lockstep, unless one of the `obstacles` applies, or the job or the user has decided against it."""
    chosen = _choose(controls, obstacles)
    if not brief_run.current():
        return chosen
    brief_run.note(**chosen._asdict(), method_setting=setting_of(controls))
    return Method(False, "--estimate only measures the script")  # The planner predicts both methods from that.


def _choose(controls: Controls, obstacles: Mapping[str, bool]) -> Method:
    setting = setting_of(controls)
    job = controls.client.job
    if job is not None and not job.recipe.lockstep:
        return Method(False, job.recipe.method_reason)
    if setting == "local":
        return Method(False, 'job.method is "local"')
    size = 0 if controls.layout is None else controls.layout.size
    everything = {
        **obstacles,
        "must leave some of its machine's time to others": controls.rests,
        "has too large an optimizer to copy it in main memory": setting == "auto" and is_too_large_to_copy(size),
    }
    obstacle = next((obstacle for obstacle, applies in everything.items() if applies), "")
    if obstacle:
        return Method(False, reason_against_lockstep(setting, obstacle))
    return Method(True, 'job.method is "lockstep"' if setting == "lockstep" else "that gives the script's own model")
