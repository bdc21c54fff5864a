"""The last steps of a launcher: it says what is left, runs the command of --at-end, and settles its exit status."""

from __future__ import annotations

from collections.abc import Iterable

from anabranch.launch.hook.machine_paths import is_weights
from anabranch.launch.ssh import holdings
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.outputs import at_end, mirror_order

EXIT_ERROR = 2
EXIT_INTERRUPTED = 130


async def finish(launch: LaunchContext, machines: Iterable[Machine], status: int, *, was_stopped: bool) -> int:
    """Return the launcher's exit status, which is `status` unless that would hide something.

    No script of the launch may be running. `was_stopped` means that the user has interrupted this launcher.
    """
    plan = launch.plan
    report(launch)
    if plan.holds_its_place:
        status = status or EXIT_ERROR
    if not plan.at_end:
        return status
    if was_stopped or plan.exit_status is None:
        launch.screen.notify("the command of --at-end has not run, because the launch is not over")
    elif not await at_end.run(launch, machines, status):
        status = status or EXIT_ERROR
    return status


def report(launch: LaunchContext) -> None:
    """Name what the machines still hold, and tell the user how to go on."""
    plan = launch.plan
    notify = launch.screen.notify
    if plan.holdings:
        held = holdings.summary(plan.holdings, plan.place_on_machines)
        notify(f"{held}. `anabranch attach {launch.folder.path.name}` fetches that")
    if plan.state != "training" or plan.missing_inputs:
        return
    _name_checkpoint(launch)
    if plan.is_unchanged_loop:
        notify("the job is over. To continue it, resume the script from a checkpoint of its own")
    elif plan.is_trained:
        problem = "the script has failed after its training" if plan.has_script_failed else "its files are missing"
        notify(
            f"the job is finished, and {problem}. The same command gets the trained model again without training, "
            "and `anabranch export` writes its weights"
        )
    else:
        notify("the job is not finished; the same command continues it")


def _name_checkpoint(launch: LaunchContext) -> None:
    """Say what the user has in case the machines never come back."""
    if not launch.held("files"):
        return
    delivered = launch.folder.delivered()
    saved = launch.folder.untouched(filter(is_weights, delivered))
    if saved:
        name = max(saved, key=lambda name: delivered[name][1])
        newest = launch.project.as_typed(mirror_order.checkpoint_folder(name) or name)
        launch.screen.notify(
            f"the newest checkpoint that has arrived here is {newest}. If the machines are gone for good, resume "
            "the script from it on others, and add --again"
        )
    else:
        launch.screen.notify(
            "none of the script's checkpoints has arrived here. `anabranch export` writes the host's latest weights"
        )
