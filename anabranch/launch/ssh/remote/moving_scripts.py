"""Serves a host's move on a worker's machine: finds the scripts that can follow it, and ends all others.

`places` is the folder that has the workers' own folders.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from anabranch.launch.hook import host_move, marks
from anabranch.launch.hook.host_move import Destination, WeightsReport
from anabranch.launch.ssh.remote.keeper import end_previous

ANSWER_S = 30.0
_POLL_INTERVAL_S = 0.05


def survey(places: str, workers: list[str]) -> dict[str, WeightsReport | None]:
    """Return the workers whose unchanged loop can go on. One that has finished its last job has no report."""
    found: dict[str, WeightsReport | None] = {}
    awaited = [Path(places, name) for name in workers if _runs_a_loop(Path(places, name))]
    for place in awaited:
        host_move.ask(str(place))
    deadline = time.monotonic() + ANSWER_S
    while awaited and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
        for place in awaited:
            report = host_move.read_answer(str(place))
            if report is not None or marks.TRAINED in marks.read(str(place)):
                found[place.name] = report
        awaited = [place for place in awaited if place.name not in found and _runs_a_loop(place)]
    return found


def _runs_a_loop(place: Path) -> bool:
    return {marks.RUNNING, marks.OWN_CHECKPOINTS} <= marks.read(str(place))


def direct(places: str, workers: list[str], destination: list[Any]) -> None:
    for name in workers:
        host_move.direct(os.path.join(places, name), Destination(*destination))


def stop(places: str, spared: list[str]) -> None:
    """End the launch's other programs at once. Each needs a process, because `end_previous` changes the folder."""
    children = []
    for place in Path(places).glob("*/"):
        if place.name in spared:
            continue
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
    actions: dict[str, Any] = {"survey": survey, "direct": direct, "stop": stop}
    result = actions[sys.argv[1]](**json.loads(sys.stdin.readline()))
    sys.stdout.write(f"\n{json.dumps(result)}\n")
