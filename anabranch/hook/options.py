"""The options that `anabranch launch` passes to its program through the environment."""

from __future__ import annotations

import json
import os
import secrets
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from anabranch.hook import guards, marks, trainers
from anabranch.hook.startup.sitecustomize import IN_TRAINING, FilesSeen
from anabranch.hook.startup.sitecustomize import VARIABLE as VARIABLE
from anabranch.queue.client.url import URL_VARIABLE

STARTUP = Path(__file__).parent / "startup"
UNFINISHED_SUFFIX = ".unfinished"
AGAIN_SUFFIX = ".again"


@dataclass(frozen=True)
class LaunchOptions:
    """The options that `anabranch launch` passes to every Python process of its program, through the environment."""

    started: str  # the file to which each trainer adds a line when it starts
    name: str | None = None
    label: str = ""
    duty: float = 1.0
    own_data: bool = False
    loss: str = ""  # "mean" or "sum", if the batches of an unchanged loop may be sliced
    warm_start: bool = False
    offload_base: bool = False
    wait_s: float = 0.0  # for a host that does not answer when training begins
    again: bool = False
    job: int = 0  # that the script gets whatever the differences
    ignore: list[str] = field(default_factory=list)  # names that may differ from the job's
    id: str = ""  # of the launcher, on the host
    first_job: int | None = None  # that was not finished when the launcher started
    prefix: str = ""  # the launcher's generated name, with which those of its members begin
    group: str = ""  # the launches that belong together
    draw: int = 0  # seeds the program's hashes, and its generators unless it has `own_data`; 0 seeds nothing
    draw_group: str = ""  # by which the group's later launches find that draw
    dry_run: bool = False
    own_folder: str = ""  # under `launch --on`, which may take the results from any one worker
    first_folder: str = ""  # the first worker's own folder, if all run in the user's (`private_files.py`)
    own_gpu: str = ""  # that `launch --on` has chosen, although the script may need all of the machine's
    only_gpu: str = ""  # likewise under `--per-gpu`, where the script gets no second try with all
    has_placeholders: bool = False  # for the outputs of earlier launches
    writers_before: list[str] = field(default_factory=list)  # own folders of the machine's workers that come first
    are_alike: bool = False  # One launcher has given all workers of the run the same files and packages.
    starting: int = 0  # the workers that `launch --on` is starting, with this one
    obstacle: str = ""  # for which an unchanged loop is started again without repetitions
    integration: str = ""  # the module that gives trainers their callback

    def environment(self, url: str) -> dict[str, str]:
        """Return the program's variables, with the start-up hook first on its path."""
        paths = [str(STARTUP)]
        if os.environ.get("PYTHONPATH"):
            paths.append(os.environ["PYTHONPATH"])
        ours = {URL_VARIABLE: url, VARIABLE: json.dumps(asdict(self)), "PYTHONPATH": os.pathsep.join(paths)}
        if self.draw and not os.environ.get("PYTHONHASHSEED"):  # The order of a set of strings depends on it.
            ours["PYTHONHASHSEED"] = str(1 + self.draw % (2**32 - 1))
        return {name: value for name, value in os.environ.items() if name != IN_TRAINING} | ours


connected: list[LaunchOptions] = []  # by `anabranch.connect`, which does not concern child processes


def launched() -> LaunchOptions | None:
    """Return the options of this process, or None if it was neither launched nor connected."""
    text = os.environ.get(VARIABLE)
    if text:
        return LaunchOptions(**json.loads(text))
    return connected[0] if connected else None


def files_seen() -> FilesSeen:
    """Return the files that a launched process has used. Any other process has none on record."""
    return vars(sys).get("anabranch_files") or FilesSeen()


def keep_draw(*, is_used_up: bool) -> None:
    """Give this process's seed back for its next start, or with `is_used_up` take it away again.

    A program that is started again while its job is unfinished must repeat its draws, and any other must not.
    """
    claim = vars(sys).get("anabranch_claim")
    if claim:
        with suppress(OSError):
            if is_used_up:
                Path(claim).unlink()
            else:
                Path(claim).touch()


def with_launch_options(**arguments: Any) -> dict[str, Any]:
    """Return the arguments, each replaced by the option of its name if that was passed to `anabranch launch`."""
    defaults = asdict(LaunchOptions(""))
    passed = {key: value for key, value in asdict(launched() or LaunchOptions("")).items() if value != defaults[key]}
    return {key: passed.get(key, value) for key, value in arguments.items()}


def member_name(requested: str | None) -> str | None:
    """Return the name that the launcher or the script has chosen, or one that the host links to the launcher."""
    options = launched() or LaunchOptions("")
    if options.name or requested:
        return options.name or requested
    if options.prefix:
        return options.prefix + secrets.token_hex(2)
    return None


def note_start() -> None:
    """Tell `anabranch launch`, if it started this program, that this process trains and takes the signals."""
    options = launched()
    if options is None or not Path(options.started).parent.is_dir():
        return
    gpu = options.own_gpu or options.only_gpu
    if gpu:
        guards.check_visible_gpus(options.own_folder, gpu)
    trainers.add_this_process(Path(options.started))


def note_unfinished(*, is_unfinished: bool) -> None:
    """While this holds, `anabranch launch` does not exit with 0, however the program ends."""
    options = launched()
    if options is not None:
        mark = Path(f"{options.started}{UNFINISHED_SUFFIX}")
        with suppress(FileNotFoundError):  # A container may hide the launcher's folder.
            if is_unfinished:
                mark.touch()
            else:
                mark.unlink()


def ask_to_start_again(obstacle: str, workers: int) -> None:
    """Let `anabranch launch` start the program from its beginning once it has ended, in a job of so many workers."""
    options = launched()
    if options is not None and options.started:
        with suppress(FileNotFoundError):
            changes = json.dumps({"obstacle": obstacle, "starting": workers})
            Path(f"{options.started}{AGAIN_SUFFIX}").write_text(changes, encoding="ascii")


def starts_again() -> bool:
    """Whether `ask_to_start_again` was called."""
    options = launched()
    return options is not None and Path(f"{options.started}{AGAIN_SUFFIX}").exists()


def note_lead(*, is_lead: bool) -> None:
    """Tell `launch --on` whether to prefer this worker's files, from which alone its script can resume."""
    marks.set_own(marks.OWN_CHECKPOINTS, is_set=True)
    marks.set_own(marks.DECIDES, is_set=is_lead)


def note_about_files(message: str) -> None:
    """Let `launch --on`, if it started this program, know that a shown message concerns this worker's files."""
    options = launched()
    if options is not None and options.own_folder:
        marks.add_note(options.own_folder, message)


def has_writer_before(options: LaunchOptions) -> bool:
    return any(marks.read(folder) & {marks.RUNNING, marks.TRAINED} for folder in options.writers_before)


def writes_for_its_machine(options: LaunchOptions) -> bool:
    """Whether this worker should write the script's files.

    Under `launch --on`, each machine has one writer: its first worker that runs or has the job's result.

    The workers of a machine share all folders outside the project. The launcher takes the results from a writer.
    """
    if has_writer_before(options):
        marks.add(options.own_folder, marks.NOT_THE_WRITER)
        return False
    marks.remove(options.own_folder, marks.NOT_THE_WRITER)
    return True
