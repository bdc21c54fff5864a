"""Runs folders of cases against this checkout, and lists the wrong ones: `python -m scripts.cases FOLDER...`.

A case is a Python or Bash script whose first line says what is right. It exits with 0 if that holds, with 2 if it
could not be set up, and with any other status if the product is wrong. This command exits with 1 if a case is wrong
or has timed out.
"""

from __future__ import annotations

import argparse
import ast
import math
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
INTERPRETERS = {".py": sys.executable, ".sh": "bash"}
GRACE_S = 5.0  # between SIGTERM and SIGKILL, in which a case can end the servers that it has started
POLL_S = 0.05


class Verdict(StrEnum):
    RIGHT = "right"
    WRONG = "wrong"
    TIMED_OUT = "timed out"
    NOT_SET_UP = "could not be set up"


@dataclass(frozen=True)
class Result:
    case: Path
    verdict: Verdict
    duration_s: float
    log: Path


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def source_of(script: Path) -> str:
    return script.read_text(encoding="utf-8", errors="replace")


def first_line(script: Path) -> str:
    """Return the first line of the script's docstring, or else its opening comment."""
    source = source_of(script)
    with suppress(SyntaxError, ValueError):
        if script.suffix == ".py" and (docstring := ast.get_docstring(ast.parse(source))):
            return docstring.splitlines()[0]
    line = next((line for line in source.splitlines() if line.strip() and not line.startswith("#!")), "")
    return line.lstrip("# ") if line.startswith("#") else "(no description)"


def is_support(script: Path, neighbors: Sequence[Path]) -> bool:
    """Whether the script says that it is no case, or a neighbor imports it, sources it or names it as a task."""
    if re.search(r"^No case\b|\bno check\.$", first_line(script)):
        return True
    if script.suffix == ".sh":
        use = rf"^\s*(\.|source) .*/{re.escape(script.name)}\b"
    else:
        name = re.escape(script.stem)
        use = rf"^\s*(from {name} import|import (\w+, )*{name}\b)|\b{name}:[A-Za-z_]"
    return any(re.search(use, source_of(other), re.MULTILINE) for other in neighbors if other != script)


def scripts_in(folder: Path) -> tuple[list[Path], list[Path]]:
    """Return the cases and the support modules. Subfolders have their own support, and are not entered."""
    scripts = sorted(path for path in folder.iterdir() if path.suffix in INTERPRETERS and path.is_file())
    support = [script for script in scripts if is_support(script, scripts)]
    return [script for script in scripts if script not in support], support


def end_group(process: subprocess.Popen[bytes]) -> None:
    """End the case and whatever it has left in its process group."""
    deadline = time.monotonic() + GRACE_S
    with suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal a group of zombies.
        os.killpg(process.pid, signal.SIGTERM)
        while time.monotonic() < deadline:
            process.poll()  # Until it is reaped, the case itself counts as a member.
            os.killpg(process.pid, 0)
            time.sleep(POLL_S)
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def run_case(case: Path, log: Path, timeout_s: float, interrupted: threading.Event) -> Result:
    # The shell cases read `PY` and `TREE`. A folder of cases may be read-only, and should stay free of bytecode.
    environment = os.environ | {"PY": sys.executable, "TREE": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"}
    environment |= {"PYTHONPATH": f"{ROOT}{os.pathsep}{case.parent}", "PYTHONUNBUFFERED": "1"}
    log.parent.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    with log.open("wb") as output:
        process = subprocess.Popen(
            [INTERPRETERS[case.suffix], str(case)],
            cwd=ROOT,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        while (status := process.poll()) is None and time.monotonic() - began < timeout_s:
            if interrupted.wait(POLL_S):
                break
        duration_s = time.monotonic() - began
    finally:
        end_group(process)
    verdicts = {None: Verdict.TIMED_OUT, 0: Verdict.RIGHT, 2: Verdict.NOT_SET_UP}
    return Result(case, verdicts.get(status, Verdict.WRONG), duration_s, log)


def name_of(case: Path) -> str:
    return f"{case.parent.name}/{case.name}"


def run_all(cases: Sequence[Path], logs: Path, timeout_s: float, at_once: int) -> list[Result]:
    interrupted, pool, results = threading.Event(), ThreadPoolExecutor(at_once), []
    try:
        runs = [pool.submit(run_case, case, logs / f"{name_of(case)}.log", timeout_s, interrupted) for case in cases]
        for run in as_completed(runs):
            results.append(result := run.result())
            say(f"{result.verdict:<19} {result.duration_s:5.0f} s  {name_of(result.case)}")
    finally:
        # The cases have their own sessions, so a Ctrl-C in the terminal does not reach them.
        pool.shutdown(wait=False, cancel_futures=True)
        interrupted.set()
        pool.shutdown()
    return sorted(results, key=lambda result: result.case)


def summarize(results: Sequence[Result]) -> None:
    for verdict in (Verdict.NOT_SET_UP, Verdict.TIMED_OUT, Verdict.WRONG):
        if listed := [result for result in results if result.verdict is verdict]:
            say(f"\n{verdict.capitalize()}:")
        for result in listed:
            say(f"  {name_of(result.case)}: {first_line(result.case)}\n    {result.log}")
    counts = Counter(result.verdict for result in results)
    say("\n" + ", ".join(f"{counts[verdict]} {verdict}" for verdict in Verdict))


def cases_in(folders: Sequence[Path], parser: argparse.ArgumentParser) -> list[Path]:
    found: dict[str, Path] = {}
    for folder in folders:
        if not folder.is_dir():
            parser.error(f"{folder} is not a folder")
        cases, support = scripts_in(folder.resolve())
        if not cases:
            parser.error(f"{folder} has no cases, which are .py or .sh scripts that no other script there uses")
        if support:
            say(f"Not cases, and left out: {', '.join(map(name_of, support))}")
        for case in cases:
            if found.setdefault(name_of(case), case) != case:
                parser.error(f"two cases are named {name_of(case)} and would share a log; run their folders apart")
    return list(found.values())


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.cases", description=__doc__)
    parser.add_argument("folders", nargs="+", type=Path, metavar="FOLDER")
    parser.add_argument("--timeout-s", type=float, default=600, help="for each case (default: %(default)s)")
    parser.add_argument("--at-once", type=int, default=2, help="cases that run together (default: %(default)s)")
    parser.add_argument("--logs", type=Path, help="the folder for each case's output (default: a new temporary one)")
    options = parser.parse_args(words)
    if options.at_once < 1 or not 0 < options.timeout_s < math.inf:
        parser.error("--at-once and --timeout-s must be positive numbers")
    cases = cases_in(options.folders, parser)
    logs = options.logs or Path(tempfile.mkdtemp(prefix="anabranch-cases-"))
    say(f"Cases: {len(cases)}. Their logs are in {logs}.")
    results = run_all(cases, logs, options.timeout_s, options.at_once)
    summarize(results)
    return int(any(result.verdict in (Verdict.WRONG, Verdict.TIMED_OUT) for result in results))


if __name__ == "__main__":
    # A shell starts a background job with SIGINT ignored. The cases would inherit that, and some of them send it.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
