"""Chooses the checks, runs them one after another within one time limit, and shows their outcomes."""

from __future__ import annotations

import logging
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from anabranch._util.loops import leaf
from anabranch.commands.gpu_check import launched, live
from anabranch.commands.gpu_check.bench import Bench, Figures, Outcome
from anabranch.commands.gpu_check.report import Report
from anabranch.commands.gpu_check.runs import SCRIPT, Runs
from anabranch.errors import AnabranchError, UsageError

log = logging.getLogger("anabranch.run")

TIMINGS = "anabranch.commands.gpu_check.timings"
LIMIT_S = 580.0  # Ending the processes takes the rest of ten minutes, at worst.


def _stall(bench: Bench) -> Outcome:
    """Each size gets a process, so that it finds the device's memory empty."""
    figures: Figures = {"sizes": {}}
    sizes = ("tiny",) if bench.quick else ("1M", "30M", "124M")
    for size in sizes:
        try:
            [found] = bench.runs.run([TIMINGS, "stall", bench.device, size])
        except AnabranchError as error:
            return Outcome(figures, [str(error)])
        figures["sizes"][size] = found.pop("size")
        figures |= found
    fits = any(size["fits"] for size in figures["sizes"].values())
    return Outcome(figures, [] if fits else ["no size fits into the device's memory"])


def _codecs(bench: Bench) -> Outcome:
    return Outcome(bench.runs.run([TIMINGS, "codecs", bench.device, "tiny" if bench.quick else "full"])[0])


CHECKS: dict[str, Callable[[Bench], Outcome]] = {
    "trainer": partial(launched.compare, "trainer"),
    "share": partial(launched.compare, "share"),
    "turns": partial(launched.compare, "turns"),
    "slices": partial(launched.compare, "slices"),
    "worker": partial(live.run, live.worker),
    "stall": _stall,
    "codecs": _codecs,
    "two_workers": partial(live.run, live.two_workers),
    "island": live.island,
}


def check(
    wish: str,
    only: Sequence[str],
    show: Callable[[str], None],
    *,
    quick: bool,
    report_path: Path | None = None,
    require_gpu: bool = False,
) -> bool:
    """Returns whether every check has passed. Raises `UsageError`."""
    names = _chosen(only, show)
    began = time.monotonic()
    passed = True
    with tempfile.TemporaryDirectory(prefix="anabranch-") as folder:
        runs = Runs(Path(folder), began + LIMIT_S)
        [probe] = runs.run([SCRIPT, "probe", wish, launched.size(quick), "1"])
        if "refusal" in probe:
            raise UsageError(probe["refusal"])
        if require_gpu and probe["device"] == "cpu":
            raise UsageError(
                f"no GPU: torch {probe['torch']} sees neither cuda, mps nor xpu. "
                "`--device cpu --quick` tries the checks at toy size on the CPU"
            )
        bench = Bench(runs, probe, quick)
        report = report_path and Report(report_path, bench, names)
        scripts = f": {probe['parameters']:,} parameters, {launched.steps(bench)} steps"
        show(f"{probe['name']}, torch {probe['torch']}{scripts if launched.TITLES.keys() & names else ''}")
        for name in names:
            show(launched.TITLES.get(name, name))
            started = time.monotonic()
            outcome = _attempt(name, bench)
            if report:
                report.add(name, outcome, time.monotonic() - started)
            for line in _lines(outcome):
                show(f"  {line}")
            passed &= not outcome.faults
    see = f"; see {report.path}" if report else ""
    show(f"{'passed' if passed else 'FAILED'} in {time.monotonic() - began:.0f} s{see}")
    return passed


def _chosen(only: Sequence[str], show: Callable[[str], None]) -> list[str]:
    """Return the names of the checks to run: those of `--only`, or else the launched scripts that can run here."""
    for name in only:
        if name not in CHECKS:
            raise UsageError(f"--only {name!r}: expected one of {', '.join(CHECKS)}")
    names = [name for name in CHECKS if name in (only or launched.TITLES)]
    if "trainer" in names and not (find_spec("transformers") and find_spec("accelerate")):
        if only:
            raise UsageError("--only trainer needs transformers and accelerate: install them")
        show("the Trainer script is left out, because this environment lacks transformers or accelerate")
        names.remove("trainer")
    return names


def _attempt(name: str, bench: Bench) -> Outcome:
    """No error keeps the remaining checks from running."""
    try:
        return CHECKS[name](bench)
    except Exception as error:
        cause = leaf(error)
        if isinstance(cause, AnabranchError):
            return Outcome(faults=[str(cause)])
        log.exception("the check %s has raised an error", name)
        return Outcome(faults=[f"{type(cause).__name__}: {cause}"])


def _lines(outcome: Outcome) -> Iterator[str]:
    rows = outcome.rows or list(_flat(outcome.figures))
    width = 2 + max((len(label) for label, _ in rows), default=0)
    yield from (f"{label:<{width}}{text}" for label, text in rows)
    yield from (f"FAILED: {fault}" for fault in outcome.faults)


def _flat(figures: Figures, prefix: str = "") -> Iterator[tuple[str, str]]:
    for key, value in figures.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", str(value)
