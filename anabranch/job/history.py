"""The jobs that this process and its launch have had, so that no launch gets the same result twice."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from anabranch.launch.hook import marks
from anabranch.launch.hook.options import keep_draw, launched
from anabranch.queue.protocol.host import Outline

NO_HOST = 0  # the number of the one job of a run without a host


@dataclass
class JobHistory:
    name: str = ""  # of this process in the run, unless the script chooses one
    joined: int | None = None  # the job that this process has joined last
    finished: int = 0  # the last one whose result it has received, so that its next job is a later stage
    _lines: list[str] = field(default_factory=list)
    _marks: dict[int, int] = field(default_factory=dict)  # of the outline with which it has joined each job

    def left_for(self, outline: Outline) -> list[int]:
        """Return the jobs for which this process has asked with anything else, since no machine explains that."""
        if outline.resumes or outline.adapts_batch:
            return []
        return [job for job, mark in self._marks.items() if mark != _mark(outline)]

    def note_join(self, job: int, outline: Outline) -> None:
        self.joined, self._marks[job] = job, _mark(outline)
        self._note(f"joined {job}")
        keep_draw(is_used_up=False)
        own_folder = _own_folder()
        if own_folder:
            marks.note_join(own_folder)

    def note_finish(self) -> None:
        if self.joined is not None:
            self.finished = self.joined
            self._note(f"finished {self.joined}")
            keep_draw(is_used_up=True)
            own_folder = _own_folder()
            if own_folder:
                marks.add(own_folder, marks.TRAINED)

    def of_launch(self) -> tuple[list[int], list[int]]:
        """Return the jobs that all processes of the launch have joined, and those that they have finished."""
        file = _file()
        lines = dict.fromkeys(file.read_text().split("\n")[:-1] if file and file.exists() else self._lines)
        joined, finished = (
            [int(line.split()[1]) for line in lines if line.startswith(word)] for word in ("joined", "finished")
        )
        return joined, finished

    def _note(self, line: str) -> None:
        self._lines.append(line)
        file = _file()
        if file:
            with file.open("a") as opened:
                opened.write(f"{line}\n")


def _mark(outline: Outline) -> int:
    return hash(outline.model_dump_json(include={"held", "losses", "trained"}))


def _own_folder() -> str:
    options = launched()
    if options is None:
        return ""
    return options.own_folder


def _file() -> Path | None:
    options = launched()
    if options is not None and options.started:
        file = Path(f"{options.started}.jobs")
    else:
        file = None
    if file is not None and file.parent.is_dir():
        return file
    return None
