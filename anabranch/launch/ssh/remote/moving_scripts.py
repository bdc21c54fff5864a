"""Serves a host's move on a worker's machine: finds the scripts that can follow it, and ends all others.

`places` is the folder that has the workers' own folders.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from pathlib import Path
from typing import Any

from anabranch.hook import host_move, marks
from anabranch.hook.host_move import Destination, Question, WeightsReport
from anabranch.launch.ssh.remote.host_files import run_name
from anabranch.launch.ssh.remote.keeper import end_previous

ANSWER_S = 30.0
_POLL_INTERVAL_S = 0.05


def survey(places: str, workers: list[str], question: list[Any]) -> dict[str, WeightsReport | None]:
    """Return the workers whose script can go on. One that has finished its last job has no report."""
    found: dict[str, WeightsReport | None] = {}
    awaited = [Path(places, name) for name in workers if _can_follow(Path(places, name))]
    for place in awaited:
        host_move.ask(str(place), Question(*question))
    deadline = time.monotonic() + ANSWER_S
    while awaited and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
        for place in awaited:
            report = host_move.read_answer(str(place))
            if report is not None or marks.TRAINED in marks.read(str(place)):
                found[place.name] = report
        awaited = [place for place in awaited if place.name not in found and _can_follow(place)]
    return found


def _can_follow(place: Path) -> bool:
    left = marks.read(str(place))
    return marks.RUNNING in left and not left.isdisjoint({marks.OWN_CHECKPOINTS, marks.FOLLOWS_HOST})


def read_marks(places: str, worker: str) -> list[str]:
    return sorted(marks.read(os.path.join(places, worker)))


def direct(places: str, worker: str, destination: list[Any]) -> None:
    host_move.direct(os.path.join(places, worker), Destination(*destination))


def delete_host(places: str, folder: str, launch: str) -> None:
    """End a host whose job has moved, and delete its model."""
    place = os.path.join(places, folder)
    if os.path.isdir(place):
        end_previous(place)
        shutil.rmtree(os.path.join(place, run_name(launch)), ignore_errors=True)


def stop(places: str, workers: list[str]) -> None:
    """End these scripts at once. Each needs a process, because `end_previous` changes the folder."""
    children = []
    for place in (Path(places, name) for name in workers):
        child = os.fork()
        if not child:
            try:
                end_previous(str(place))
            finally:
                os._exit(0)
        children.append(child)
    for child in children:
        os.waitpid(child, 0)


if __name__ == "__main__":
    actions: dict[str, Any] = {action.__name__: action for action in (survey, read_marks, direct, delete_host, stop)}
    result = actions[sys.argv[1]](**json.loads(sys.stdin.readline()))
    sys.stdout.write(f"\n{json.dumps(result)}\n")
