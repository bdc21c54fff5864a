"""python -m benchmarks.resilience.replacement JOB --data FOLDER --folder NEW [--alone SEEDS]

It prints one line of JSON. `benchmarks/resilience/README.md` has the method.
"""

from __future__ import annotations

import argparse
import json
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.resilience.replacement.projects import PROJECTS
from benchmarks.resilience.replacement.scenario import Report, Scenario


def alone(options: argparse.Namespace) -> dict[str, Any]:
    project = PROJECTS[options.job]
    python = options.python or Path(sys.executable)
    scores = []
    for seed in range(1, options.alone + 1):
        folder = options.folder / str(seed)
        project.write(folder, options.data)
        project.run(python, folder, seed)
        scores.append(project.score(python, folder))
    return {"alone": scores}


def launched(options: argparse.Namespace) -> dict[str, Any]:
    project = PROJECTS[options.job]
    with ExitStack() as stack:
        scenario = Scenario(options.folder.absolute(), stack)
        project.write(scenario.project, options.data)
        script = [project.script, "1", str(options.example_s or project.example_s)]
        status = scenario.run(options.python, script, options.away_s)
    curve = project.read_curve(scenario.project)
    seen: dict[int, list[float]] = {}  # Each worker's script has its own moving average, and so its own score.
    for report in scenario.reports:
        if "score" in report:
            seen.setdefault(report["evaluation"], []).append(report["score"])
    errors = [min(abs(curve[at] - score) for score in seen[at]) for at in curve.keys() & seen]
    return {
        "status": status,
        "score": project.score(options.python or Path(sys.executable), scenario.project),
        "best_seen": round(project.best(map(project.best, seen.values())), 5),
        "evaluations": len(seen),
        "evaluations_here": len(curve),
        "largest_curve_error": round(max(errors), 5),
        "largest_disagreement": round(max(max(scores) - min(scores) for scores in seen.values()), 5),
        **_work(scenario.reports),
        "events": scenario.events,
    }


def _work(reports: list[Report]) -> dict[str, int]:
    """A loop passes over the batches of a lost machine, whereas a trainer trains them again."""
    trained = [report for report in reports if "examples" in report]
    batches = {report["batch"] for report in trained}
    work = {"examples": sum(report["examples"] for report in trained)}
    if max(batches) > 0:
        work |= {"batches": max(batches), "untrained_batches": max(batches) - len(batches)}
    return work


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("job", choices=PROJECTS)
    parser.add_argument("--data", type=Path, required=True, help="Fashion-MNIST, or BANKING77 for the trainer")
    parser.add_argument("--folder", type=Path, required=True, help="a new folder for the machines and the logs")
    parser.add_argument("--python", type=Path, help="an interpreter with the script's packages")
    parser.add_argument("--alone", type=int, default=0, help="run so many seeds without Anabranch instead")
    parser.add_argument("--away-s", type=float, default=600)
    parser.add_argument("--example-s", type=float, help="the simulated GPU's time for one example")
    options = parser.parse_args()
    result = alone(options) if options.alone else launched(options)
    sys.stdout.write(json.dumps({"job": options.job, **result}) + "\n")


if __name__ == "__main__":
    main()
