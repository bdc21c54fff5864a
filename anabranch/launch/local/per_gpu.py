"""`anabranch launch URL --per-gpu` on Windows: one plain launch for each free GPU, and one set of results.

All workers run in the user's folder, so nothing is copied. The first one has the terminal and writes the script's
files. Those of the others stay apart (`hook/private_files.py`), and count only if the first one's are not whole.
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from anabranch._util.system import processes, signals
from anabranch.errors import UsageError
from anabranch.hook import marks
from anabranch.hook.private_files import PrivateFiles
from anabranch.launch.local import gpus
from anabranch.queue.client.url import URL_VARIABLE

LATE_WORKERS_S = 5.0  # for the others, once the first worker has ended
UNFINISHED = 75
_POLL_INTERVAL_S = 0.1
_FIRST_RANK_PORT = 29500  # torchrun's default
_LOG = "output.log"

Notify = Callable[[str], None]


def free_gpus(notify: Notify) -> list[str]:
    """Return the GPUs that get a worker. Those that CUDA_VISIBLE_DEVICES names are used even if they are busy."""
    command = [processes.find_program("nvidia-smi"), f"--query-gpu={gpus.QUERY}", "--format=csv,noheader,nounits"]
    rows = []
    with suppress(OSError):
        rows = subprocess.run(command, capture_output=True, text=True, errors="replace").stdout.splitlines()
    installed = [gpu for gpu in map(gpus.Gpu.parse, rows) if gpu is not None]
    if not installed:
        notify("nvidia-smi lists no GPU, so --per-gpu starts one worker")
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    assigned = gpus.assigned(installed, visible)
    busy = {} if visible else gpus.busy(installed, assigned)
    remedy = f"set the variable CUDA_VISIBLE_DEVICES to {','.join(assigned)}"
    for gpu, load in busy.items():
        notify(f"GPU {gpu} is left alone, because it is busy ({load}). To use it anyway, {remedy}")
    if busy and len(busy) == len(assigned):
        raise UsageError(f"all GPUs are busy: end the programs that use them, or {remedy}")
    return [gpu for gpu in assigned if gpu not in busy]


def variables_for(gpu: str) -> dict[str, str]:
    return gpus.variables_for(gpu, are_users=os.environ.get("CUDA_VISIBLE_DEVICES", "all") != "all")


@dataclass
class _GpuWorkerProcess:
    """The plain launch for one GPU, with the folder that has its private files and its marks."""

    gpu: str
    folder: Path
    process: subprocess.Popen[bytes]

    @property
    def marks(self) -> set[str]:
        return marks.read(str(self.folder))

    @property
    def has_result(self) -> bool:
        is_unfinished = marks.JOINED in self.marks and marks.TRAINED not in self.marks
        return self.process.poll() == 0 and not is_unfinished

    @property
    def has_all_files(self) -> bool:
        return self.has_result and marks.MISSED_PAUSES not in self.marks


def launch(
    url: str, launcher: Sequence[str], command: Sequence[str], name: str, free: Sequence[str], notify: Notify
) -> int:
    """Return the exit status. `launcher` has Python's arguments for a plain launch, and `name` is the machine's."""
    signals.queued(("SIGINT", "SIGBREAK"))  # The workers get Ctrl-C themselves, and may need time to save.
    if len(free) < 2:
        environment = os.environ | {URL_VARIABLE: url} | (variables_for(free[0]) if free else {})
        start: partial[Any] = partial(subprocess.Popen, [sys.executable, *launcher, "--", *command], env=environment)
        with processes.owned(start) as only_worker:
            return only_worker.wait()
    folder = Path.cwd().resolve() / ".anabranch" / f"gpus-{secrets.token_hex(3)}"
    folder.mkdir(parents=True)
    (folder.parent / ".gitignore").write_text("*")
    notify(f"starting a worker on each of {len(free)} GPUs. This terminal shows that of GPU {free[0]}")
    workers = []
    with ExitStack() as stack:
        for index, gpu in enumerate(free):
            own_folder = folder / str(index)
            options = [f"--own-folder={own_folder}", f"--first-folder={folder / '0'}", f"--only-gpu={gpu}"]
            options += [f"--name={name}.gpu{index}", f"--group={folder.name}", f"--starting={len(free)}"]
            variables = {URL_VARIABLE: url, **variables_for(gpu)}
            started = _started([sys.executable, *launcher, *options, "--", *command], variables, own_folder, index)
            workers.append(_GpuWorkerProcess(gpu, own_folder, stack.enter_context(started)))
        have_failed = _await_ends(workers, notify)
    return _settle(workers, notify, keeps_logs=have_failed)


@contextmanager
def _started(
    command: list[str], variables: dict[str, str], folder: Path, index: int
) -> Iterator[subprocess.Popen[bytes]]:
    """Run one worker's launch during the block. All but the first write their output to a log in their folder."""
    folder.mkdir()
    environment = os.environ | variables
    with ExitStack() as stack:
        start: partial[Any] = partial(subprocess.Popen, command, env=environment)
        if index:
            # A file would get the local code page, in which a script cannot print all that it can in a console.
            environment |= {"PYTHONIOENCODING": "utf-8", "PYTHONUNBUFFERED": "1"}
            environment["PET_MASTER_PORT"] = str(_FIRST_RANK_PORT + index)
            log = stack.enter_context((folder / _LOG).open("wb"))
            start = partial(start, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        yield stack.enter_context(processes.owned(start))


def _await_ends(workers: list[_GpuWorkerProcess], notify: Notify) -> bool:
    """Return whether a further worker has failed."""
    first = workers[0]
    running = list(workers)
    have_failed = False
    first_ran_at = time.monotonic()
    is_wait_shown = False
    while running:
        time.sleep(_POLL_INTERVAL_S)
        for worker in [worker for worker in running if worker.process.poll() is not None]:
            running.remove(worker)
            if worker is not first and not worker.has_result:
                have_failed = True
                ending = f"the worker on GPU {worker.gpu} has ended with status {worker.process.returncode}"
                notify(f"{ending}: {_last_line(worker.folder / _LOG)} ({worker.folder / _LOG})")
        if first in running:
            first_ran_at = time.monotonic()
        elif time.monotonic() > first_ran_at + LATE_WORKERS_S:
            if not any(_is_awaited(worker, first) for worker in running):
                break
            if not is_wait_shown:
                is_wait_shown = True
                notify(f"waiting for the other workers, whose output is in {first.folder.parent}")
    for worker in running:
        if marks.JOINED not in worker.marks:
            have_failed = True
            notify(f"the worker on GPU {worker.gpu} has not joined the job. {worker.folder / _LOG} has its output")
    return have_failed


def _is_awaited(worker: _GpuWorkerProcess, first: _GpuWorkerProcess) -> bool:
    """A worker with the final model may be writing it to a shared place, where a kill would leave half of it."""
    return marks.TRAINED in worker.marks or (marks.JOINED in first.marks and not first.has_all_files)


def _last_line(log: Path) -> str:
    lines = log.read_bytes()[-4096:].decode(errors="replace").strip().splitlines()
    return "".join(filter(str.isprintable, lines[-1])) if lines else "it has printed nothing"


def _settle(workers: list[_GpuWorkerProcess], notify: Notify, *, keeps_logs: bool) -> int:
    """Leave one worker's files in the user's places, and return the exit status."""
    first, *others = workers
    folder = first.folder.parent
    views = {worker.gpu: PrivateFiles(str(worker.folder), str(first.folder)) for worker in others}
    best = max(workers, key=lambda worker: (worker.has_all_files, worker.has_result))
    if marks.JOINED not in first.marks:  # Nothing shows that the others have trained what the script does alone.
        best = first
    if not best.has_result:
        if any(any(view.written()) for view in views.values()):
            notify(f"the files of the further workers, which may include later checkpoints, stay in {folder}")
        return first.process.returncode or UNFINISHED
    if best is not first:
        _deliver(views[best.gpu], best.folder, folder / "replaced")
        notify(f"the script's files are those of GPU {best.gpu}. {folder} has its output, and what they replace")
        if not best.has_all_files:
            notify("that worker has caught up, so its earlier checkpoints have later weights than their names say")
    elif keeps_logs:
        for view in views.values():
            view.discard()
    else:
        shutil.rmtree(folder, ignore_errors=True)
    return 0


def _deliver(view: PrivateFiles, own_folder: Path, replaced: Path) -> None:
    """The first worker's new files give way too, since it may have left one half written."""
    targets = {file: Path(view.script_path(str(file))) for file in view.written()}
    try:
        for old in filter(Path.is_file, [*targets.values(), *view.created_by_first()]):
            _move(old, replaced / Path(view.private_path(str(old))).relative_to(own_folder))
        for file, target in targets.items():
            _move(file, target)
    except OSError as error:
        raise UsageError(
            f"{error.filename} cannot be moved ({error.strerror}): take the remaining results from {own_folder}"
        ) from None
    for folder in sorted(view.created_by_first(), reverse=True):
        with suppress(OSError):  # An empty folder of a checkpoint would be taken for the newest.
            folder.rmdir()


def _move(file: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(file, target)
