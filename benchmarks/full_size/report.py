"""Makes the tables from the latest result of each case."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from benchmarks.common.tables import markdown
from benchmarks.full_size import results
from benchmarks.full_size.cases import EXAMPLES, SEEDS, Case, target_of
from benchmarks.full_size.results import Row
from benchmarks.full_size.script.jobs import JOBS

NOTHING = "–"
MAX_BUSY = 0.7  # Busier cores slow the job down.

_LOSSES = ["held-out loss", "five seeds alone"]
_SPEED = ["job", "Mbit/s", "workers", "sooner by", "target", "DDP", "accuracy, %", "five seeds alone", *_LOSSES]
_HEADLINE = ["job", "Mbit/s", "workers", "training", "reported", "whole command", "DDP", *_LOSSES]
_EXAMPLES = ["job", "Mbit/s", "training", "whole command", "training with DDP", *_LOSSES]
_HOSTS = ["job", "Mbit/s", "workers", "CPU seconds", "cores at the real pace", "memory, MB"]
_DETAILS = [
    "job",
    "Mbit/s",
    "workers",
    "commit",
    "seconds",
    "per late batch",
    "whole command",
    "shares, %",
    "host on",
    "its link, MB out / in",
    "its CPU, s",
    "its memory, MB",
    "the run's cores",
    "all cores busy, %",
    "incidents",
]
_LEGEND = (
    "A bold figure misses its target, or the range of the seeds alone. DDP is extrapolated from a few steps. "
    "With ≈, the time alone is calculated from another number of epochs, or from the padding."
)


def _baselines(rows: Sequence[Row], launch: Row) -> dict[Case, Row]:
    """The time alone includes the optimizer's, so it must come from the launch's processor."""
    processor = launch.get("processor")
    usable = (row for row in rows if row["case"]["method"] != "alone" or row.get("processor") == processor)
    return results.latest(row for row in usable if "seconds" in row)


def _seeds(case: Case, finished: Mapping[Case, Row]) -> list[Row]:
    seeds = (Case("unpadded", case.definition.seeds_of or case.job, case.epochs, seed) for seed in SEEDS)
    return [finished[one] for one in seeds if one in finished]


def _seconds_alone(case: Case, finished: Mapping[Case, Row]) -> tuple[float, bool]:
    """Return the time of one worker of speed 1, and whether that was measured for the whole job."""
    if not case.definition.is_padded and (seeds := _seeds(case, finished)):
        return min(seed["seconds"] for seed in seeds), True
    wanted = ("alone", case.job, case.stretch)
    runs = {one.epochs: row for one, row in finished.items() if (one.method, one.job, one.stretch) == wanted}
    if not runs:
        return case.epochs * case.definition.epoch_s, False
    epochs = case.epochs if case.epochs in runs else max(runs)
    return runs[epochs]["seconds"] * case.epochs / epochs, epochs == case.epochs


def _seconds_under_ddp(case: Case, finished: Mapping[Case, Row]) -> float | None:
    """The Trainer's job and the loop have the same model, and so the same result. The faster compression counts."""
    wanted = ("ddp", case.definition.model, case.definition.epoch_s, case.mbit, case.speeds)
    times_s = [
        row["seconds"] * case.epochs / one.epochs
        for one, row in finished.items()
        if (one.method, one.definition.model, one.definition.epoch_s, one.mbit, one.speeds) == wanted
        and not case.kill_in_epoch
    ]
    return min(times_s, default=None)


def _marked(text: str, *, is_missed: bool) -> str:
    return f"**{text}**" if is_missed else text


def _label(case: Case) -> list[str]:
    return [", ".join(filter(None, [case.definition.label, case.variation])), f"{case.mbit:,}", str(case.workers)]


def _speed_cells(case: Case, row: Row, finished: Mapping[Case, Row]) -> list[str]:
    alone_s, is_measured = _seconds_alone(case, finished)
    target = target_of(case)
    ddp_s = _seconds_under_ddp(case, finished)
    sooner = "**failed**"
    if "seconds" in row:
        speed_up = alone_s / row["seconds"]
        sooner = _marked(f"{'' if is_measured else '≈'}{speed_up:.2f}×", is_missed=speed_up < (target or 0.0))
    return [sooner, f"{target:g}×" if target else NOTHING, f"{alone_s / ddp_s:.2f}×" if ddp_s else NOTHING]


def _range(values: Sequence[float], digits: int) -> str:
    if not values:
        return NOTHING
    remark = "" if len(values) == len(SEEDS) else f" (only {len(values)})"
    return f"{min(values):.{digits}f} to {max(values):.{digits}f}{remark}"


def _loss_cells(case: Case, row: Row, finished: Mapping[Case, Row]) -> list[str]:
    if "loss" not in row:
        return [NOTHING, NOTHING]
    loss = _marked(f"{row['loss']:.3f}", is_missed=bool(row.get("misses")))
    return [loss, _range([seed["loss"] for seed in _seeds(case, finished)], 3)]


def _accuracy_cells(case: Case, row: Row, finished: Mapping[Case, Row]) -> list[str]:
    if "accuracy" not in row:
        return [NOTHING, NOTHING]
    alone = [seed["accuracy"] for seed in _seeds(case, finished)]
    accuracy = _marked(f"{row['accuracy']:.1f}", is_missed=row["accuracy"] < min(alone, default=0.0))
    return [accuracy, _range(alone, 1)]


def incidents(row: Row) -> list[str]:
    """List what must not happen to a healthy worker, and what makes the measurement doubtful."""
    killed = row.get("killed")
    workers = {name: worker for name, worker in row.get("workers", {}).items() if name != killed}
    downloads = row.get("whole_downloads", {})
    found = [row["error"]] if "error" in row else []
    if row.get("status"):
        found.append(f"the launcher exited with {row['status']}")
    found += [f"{name} exited with {one['status']}" for name, one in workers.items() if one["status"] != 0]
    found += [f"{name} started {one['starts']} times" for name, one in workers.items() if one["starts"] > 1]
    found += [f"{name} was called hung" for name in row.get("hung", ()) if name != killed]
    found += [f"{name} was in push mode" for name in row.get("push_mode", ())]
    found += [f"{name} downloaded {downloads[name]} whole fragments" for name in workers if downloads.get(name)]
    if not killed and row.get("events", {}).get("joined", 0) > len(workers):
        found.append("a worker was dropped, and joined again")
    if row.get("events", {}).get("set aside"):
        found.append("a worker was quarantined")
    if row["case"]["kill_in_epoch"] and not row.get("was_killed_in_pause"):
        found.append("the kill missed the pause")
    found += [f"its {name} lies outside the tolerance" for name in row.get("misses", ())]
    if row.get("replay_difference"):
        found.append("the journal did not replay")
    return found


def _detail_cells(row: Row) -> list[str]:
    if "workers" not in row:
        return [row["commit"], *[NOTHING] * 10, "; ".join(incidents(row))]
    return [
        row["commit"],
        f"{row['seconds']:.0f}" if "seconds" in row else NOTHING,
        f"{row['late_batch_s']:.3f}" if "late_batch_s" in row else NOTHING,
        f"{row['command_s']:.0f}",
        ", ".join(f"{100 * worker['share']:.0f}" for worker in row["workers"].values()),
        row["host_on"],
        f"{row['host_sent_mb']:,.0f} / {row['host_received_mb']:,.0f}",
        f"{row['host_cpu_s']:.0f}",
        f"{row['host_peak_mb']:,}",
        f"{row['own_cores']:.2f}",
        _marked(f"{100 * row['cores_busy']:.0f}", is_missed=row["cores_busy"] > MAX_BUSY),
        "; ".join(incidents(row)) or NOTHING,
    ]


def _order(case: Case) -> tuple[object, ...]:
    return list(JOBS).index(case.job), replace(case, stretch=1.0).variation, -case.mbit, case.workers


def _whole_command(case: Case, row: Row, finished: Mapping[Case, Row]) -> str:
    """A scale model's files come back over an unscaled link, so its whole command would look too fast."""
    runs = [one for alone, one in finished.items() if (alone.method, alone.job) == ("alone", case.job)]
    runs += _seeds(case, finished)
    if case.definition.scale > 1 or not runs:
        return NOTHING
    alone_s, _ = _seconds_alone(case, finished)
    start_and_end_s = min(run["command_s"] - run["case"]["stretch"] * run["seconds"] for run in runs)
    command_s = row["command_s"] - (case.stretch - 1) * row["seconds"]  # Only the training is stretched.
    return f"{(alone_s + start_and_end_s) / command_s:.2f}×"


def _planned_launches(rows: Sequence[Row]) -> list[tuple[Case, Row]]:
    """Return the latest launch of each planned fleet, with the defaults and any stretch."""
    latest = {}
    for row in rows:
        case = results.case_of(row)
        usual = Case("launch", case.job, case.definition.epochs, mbit=case.mbit, speeds=case.speeds)
        if target_of(case) and replace(case, stretch=1.0) == usual and "seconds" in row:
            latest[usual] = (case, row)
    return [latest[usual] for usual in sorted(latest, key=_order)]


def headline(rows: Sequence[Row]) -> str:
    """Make the manual's table of speeds and losses."""
    lines = [_HEADLINE]
    for case, row in _planned_launches(rows):
        finished = _baselines(rows, row)
        sooner, _, ddp = _speed_cells(case, row, finished)
        mark = " †" if row["cores_busy"] > MAX_BUSY else ""
        reported = f"{row['reported']:.2f}×" if row.get("reported") else NOTHING
        speeds = [sooner.strip("*") + mark, reported, _whole_command(case, row, finished), ddp]
        lines.append([*_label(case), *speeds, *_loss_cells(case, row, finished)])
    return markdown(lines)


def examples(rows: Sequence[Row]) -> str:
    """Make the README's short table."""
    launches = {(case.job, case.mbit, case.speeds): (case, row) for case, row in _planned_launches(rows)}
    lines = [_EXAMPLES]
    for key, words in EXAMPLES.items():
        if key in launches:
            case, row = launches[key]
            finished = _baselines(rows, row)
            sooner, _, ddp = _speed_cells(case, row, finished)
            speeds = [sooner.strip("*≈"), _whole_command(case, row, finished), ddp]
            lines.append([words, f"{case.mbit:,}", *speeds, *_loss_cells(case, row, finished)])
    return markdown(lines)


def hosts(rows: Sequence[Row]) -> str:
    """Make the manual's table of what the host needs for a model of full size."""
    lines = [_HOSTS]
    for case, row in _planned_launches(rows):
        if case.definition.scale == 1:
            cpu_s = row["host_cpu_s"]
            lines.append([*_label(case), f"{cpu_s:.0f}", f"{cpu_s / row['seconds']:.1f}", f"{row['host_peak_mb']:,}"])
    return markdown(lines)


def tables(rows: Sequence[Row]) -> str:
    latest = results.latest(rows)
    speed = [_SPEED]
    details = [_DETAILS]
    for case in sorted((case for case in latest if case.method == "launch"), key=_order):
        row = latest[case]
        finished = _baselines(rows, row)
        quality = [*_accuracy_cells(case, row, finished), *_loss_cells(case, row, finished)]
        speed.append([*_label(case), *_speed_cells(case, row, finished), *quality])
        details.append([*_label(case), *_detail_cells(row)])
    return "\n\n".join([markdown(speed), _LEGEND, markdown(details)])
