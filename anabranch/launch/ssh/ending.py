"""The last steps of a launcher: it says what is left, runs the command of --at-end, and settles its exit status."""

from __future__ import annotations

from collections.abc import Iterable

from anabranch._util.values import list_some
from anabranch.hook.machine_paths import is_weights
from anabranch.launch.ssh import holdings
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.outputs import arrivals, at_end, mirror_order

EXIT_ERROR = 2
EXIT_INTERRUPTED = 130


async def finish(launch: LaunchContext, machines: Iterable[Machine], status: int, *, was_stopped: bool) -> int:
    """Return the launcher's exit status, which is `status` unless that would hide something.

    No script of the launch may be running. `was_stopped` means that the user has interrupted this launcher.
    """
    record = launch.record
    report(launch)
    if record.holds_its_place:
        status = status or EXIT_ERROR
    if not record.at_end:
        return status
    if was_stopped or record.exit_status is None:
        launch.screen.notify("the command of --at-end has not run, because the launch is not over")
    elif not await at_end.run(launch, machines, status):
        status = status or EXIT_ERROR
    return status


def report(launch: LaunchContext) -> None:
    """Name what the machines still hold, and tell the user how to go on."""
    record = launch.record
    notify = launch.screen.notify
    _name_files_before_gap(launch)
    if record.holdings:
        held = holdings.summary(record.holdings, record.place_on_machines)
        notify(f"{held}. `anabranch attach {launch.folder.path.name}` fetches that")
    if record.state != "training" or record.missing_inputs:
        return
    _name_checkpoint(launch)
    if record.is_unchanged_loop:
        notify("the job is over. To continue it, resume the script from a checkpoint of its own")
    elif record.is_trained:
        problem = "the script has failed after its training" if record.has_script_failed else "its files are missing"
        notify(
            f"the job is finished, and {problem}. The same command gets the trained model again without training, "
            "and `anabranch export` writes its weights"
        )
    else:
        notify("the job is not finished; the same command continues it")


def _name_files_before_gap(launch: LaunchContext) -> None:
    """The message of that moment may be hours old, or have come from another launcher."""
    kept = arrivals.ArrivalRecord.read(launch.folder).before_gap
    for folder in sorted(set(kept.values())):
        names = sorted((name for name in kept if kept[name] == folder), key=lambda name: (not is_weights(name), name))
        launch.screen.notify(
            f"the project has {list_some(names)} from a worker that has missed some evaluations or saves. "
            f"The versions from before it are in {launch.folder}/{folder}, and a best checkpoint there may be better"
        )


def _name_checkpoint(launch: LaunchContext) -> None:
    """Say what the user has in case the machines never come back."""
    if not launch.held("files"):
        return
    home = arrivals.at_home(launch.folder)
    saves_ns = {name: version.file.save_ns for name, version in home.items()}
    saved = sorted(filter(is_weights, home))
    if saved:
        name = max(saved, key=lambda name: (home[name].saved_at, saves_ns[name]))
        names = [other for other in saved if saves_ns[other] == saves_ns[name]]
        folder = mirror_order.common_folder(names)
        inside = [saves_ns[other] for other in home if other.startswith(f"{folder}/")]
        is_whole_folder = folder and len(inside) > 2 and set(inside) == {saves_ns[name]}
        newest = list_some([launch.project.as_typed(one) for one in ([folder] if is_whole_folder else names)], 3)
        launch.screen.notify(
            f"the newest checkpoint that has arrived here is {newest}. If the machines are gone for good, resume "
            "the script from it on others, and add --again"
        )
    else:
        launch.screen.notify(
            "none of the script's checkpoints has arrived here. `anabranch export` writes the host's latest weights"
        )
