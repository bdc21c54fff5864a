"""The jobs that this process and its launch have had, so that no launch gets the same result twice."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from anabranch.hook import earlier_files, host_move, marks
from anabranch.hook.options import keep_draw, launched
from anabranch.queue.protocol.host import Outline

NO_HOST = 0  # the number of the one job of a run without a host


@dataclass
class JobHistory:
    """The jobs that this process has joined and finished. Those of the whole launch are in a shared file.

    Attributes:
        name: This process's name in the run, unless the script chooses one.
        joined: The job that this process has joined last.
        finished: The last job whose result it has received, so that its next job is a later stage.
    """

    name: str = ""
    joined: int | None = None
    finished: int = 0
    _lines: list[str] = field(default_factory=list)
    _outline_hashes: dict[int, int] = field(default_factory=dict)  # by the job that was joined with that outline

    def left_for(self, outline: Outline) -> list[int]:
        """Return the jobs for which this process has asked with anything else, since no machine explains that."""
        if outline.resumes or outline.adapts_batch:
            return []
        return [job for job, earlier in self._outline_hashes.items() if earlier != _hash_of(outline)]

    def note_join(self, job: int, outline: Outline) -> None:
        self.joined = job
        self._outline_hashes[job] = _hash_of(outline)
        self._note(f"joined {job}")
        keep_draw(is_used_up=False)
        folder = own_folder()
        if folder:
            earlier_files.put_back_for_job(folder, len(self.of_launch()[1]))
            marks.note_join(folder)

    def note_finish(self) -> None:
        if self.joined is not None:
            self.finished = self.joined
            self._note(f"finished {self.joined}")
            keep_draw(is_used_up=True)
            folder = own_folder()
            if folder:
                marks.add(folder, marks.TRAINED)
                earlier_files.note_finished_job(folder, len(self.of_launch()[1]) - 1)

    def of_launch(self) -> tuple[list[int], list[int]]:
        """Return the jobs that all processes of the launch have joined, and those that they have finished."""
        file = _history_file()
        if file and file.exists():
            lines = file.read_text().split("\n")[:-1]
        else:
            lines = self._lines
        jobs: dict[str, list[int]] = {"joined": [], "finished": []}
        for line in dict.fromkeys(lines):
            event, _, job = line.partition(" ")
            if event in jobs:
                jobs[event].append(int(job))
        return jobs["joined"], jobs["finished"]

    def _note(self, line: str) -> None:
        self._lines.append(line)
        file = _history_file()
        if file:
            with file.open("a") as opened:
                opened.write(f"{line}\n")


def _hash_of(outline: Outline) -> int:
    return hash(outline.model_dump_json(include={"held", "losses", "trained"}))


def own_folder() -> str:
    """Return the worker's folder under `launch --on`, or ""."""
    options = launched()
    if options is None:
        return ""
    return options.own_folder


def _history_file() -> Path | None:
    options = launched()
    if options is None or not options.started:
        return None
    destination = host_move.destination(options.own_folder)
    has_new_numbers = destination is not None and not destination.is_restored
    file = Path(f"{options.started}.moved-jobs" if has_new_numbers else f"{options.started}.jobs")
    if not file.parent.is_dir():
        return None
    return file
