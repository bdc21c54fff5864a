"""Words an estimate for somebody who has never used Anabranch."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from anabranch._util.values import count_text, duration_text, rate_text, size_text
from anabranch.commands.estimate import forecast
from anabranch.commands.estimate.forecast import FleetForecast, PlacedGpu
from anabranch.commands.estimate.profile import ScriptProfile
from anabranch.orchestrator.planning.lockstep import MAX_SLOWDOWN

COUNTS = (2, 4, 8)
EXPLAINED_COUNT = 4
RATES_MBIT = (1000, 100, 20)
SHORT_JOB_S = 300.0
SHORT_BATCH_S = 0.05
WIDTH = 100

# On the GPU, for each trained parameter, as in docs/guides/gpu.md.
LOOP_BYTES = 5
TRAINER_BYTES = 3
FLOAT32_BYTES = 4

LOSSES = {
    "division": "work that every GPU repeats",
    "further batches": "extra batches that keep the quality",
    "synchronization": "packing and applying updates",
    "waiting": "waiting for updates before evaluations",
    "evaluation": "evaluating and saving",
    "exchange": "summing the gradients in every step",
    "snapshots": "sending the model to the host",
    "end": "the last updates' transfer",
    forecast.INDIVISIBLE: "the steps cannot be divided so far",
    forecast.SLOW_LINKS: "the links are too slow for all to train",
    forecast.RARE_MERGES: "too few merges for all to train",
}


@dataclass(frozen=True)
class MeasuredMachine:
    """A machine as `launch --estimate` has measured it. Rates are bytes per second, infinite within one machine."""

    name: str
    profile: ScriptProfile
    gpus: int
    to_host: float = math.inf
    up: float = math.inf  # from the launching machine
    down: float = math.inf


def for_equal_gpus(profile: ScriptProfile, project_bytes: int | None) -> str:
    """Return the report for several GPUs like the measured one, on a few usual links."""
    if not forecast.is_divisible(profile):
        return _text(_findings(profile))
    assumed = (
        "The GPUs are equal, and each has enough CPU cores to load its data. Between machines, a round trip takes "
        f"{duration_text(forecast.ROUND_TRIP_S)}, and one of them merges the updates."
    )
    rates = {f"at {mbit:,} Mbit/s": (mbit * forecast.MBIT,) * 2 for mbit in RATES_MBIT}
    transfers = _transfers(profile, project_bytes, rates)
    return _text(_findings(profile), _speedups(profile), _memory(profile), transfers, _assumptions(profile, assumed))


def for_machines(machines: Sequence[MeasuredMachine], project_bytes: int) -> str:
    """Return the report for these measured machines and links. With a single GPU, it is that of `for_equal_gpus`."""
    profile = forecast.best_informed([machine.profile for machine in machines])
    if sum(machine.gpus for machine in machines) == 1 or not forecast.is_divisible(profile):
        return for_equal_gpus(profile, project_bytes)
    assumed = "The links stay as they were during a few seconds, and a machine's GPUs are as fast as its first."
    rates = {machine.name: (machine.up, machine.down) for machine in machines if machine.up < math.inf}
    transfers = _transfers(profile, project_bytes, rates)
    return _text(_findings(profile), _fleet(machines), _memory(profile), transfers, _assumptions(profile, assumed))


def _text(*sections: Iterator[str]) -> str:
    paragraphs = ["\n".join(map(_wrapped, section)) for section in sections]
    return "\n\n".join(filter(None, paragraphs))


def _wrapped(line: str) -> str:
    if line.startswith(" "):  # It is a row of a table.
        return line
    return textwrap.fill(line, WIDTH, subsequent_indent="  " if line.startswith("- ") else "", break_on_hyphens=False)


def _table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "".join(f"  {cell:<{width}}" for cell, width in zip(row, widths, strict=True)).rstrip()


def _duration(seconds: float) -> str:
    return duration_text(seconds) if seconds >= 1 else "under 1 s"


def _step_text(profile: ScriptProfile) -> str:
    return duration_text(profile.job.accumulation * profile.worker.batch_s)


def _findings(profile: ScriptProfile) -> Iterator[str]:
    """Yield the sentences about the script itself: whether it can be divided, its size and its duration."""
    yield _verdict(profile)
    yield (
        f"It has made {count_text(profile.measured_steps, 'step')} of {_step_text(profile)} on {profile.device}. It "
        f"trains {profile.parameters:,} parameters, whose update has {size_text(profile.update_bytes)}."
    )
    whole_s = profile.known_steps * profile.job.accumulation * profile.alone_s
    if whole_s:
        yield f"Its whole training has about {profile.known_steps:,} steps, which take {_duration(whole_s)} alone."
    if 0 < whole_s < SHORT_JOB_S:
        yield "So short a job hardly pays: the start of a launch would use up most of any gain."


def _verdict(profile: ScriptProfile) -> str:
    """Say whether the script can be divided, and otherwise what would allow that."""
    notes = profile.notes
    is_divisible = forecast.is_divisible(profile)
    if is_divisible and notes.obstacle:
        return f"The script can be divided, but only into slices of each batch, because it {notes.obstacle}."
    if is_divisible:
        return "The script can be divided among several GPUs."
    obstacle = notes.obstacle or "has an optimizer whose steps Anabranch cannot scale"
    remedy = notes.remedy or "accumulate several batches in each step"
    verdict = f"The script cannot be divided, so more GPUs would be no faster. It {obstacle}. To divide it, {remedy}."
    if notes.allows_slices or not notes.obstacle:
        verdict += " If its loss is a mean over independent examples, `--loss mean` may help too."
    return verdict


def _loss(found: FleetForecast) -> str:
    return LOSSES.get(found.largest_loss, found.largest_loss)


def _speedups(profile: ScriptProfile) -> Iterator[str]:
    """Yield the table of speed-ups by the number of GPUs and the rate of their links."""
    rows = [["", *(f"{count} GPUs" for count in COUNTS), f"largest loss with {EXPLAINED_COUNT}"]]
    links = {"in one PC": math.inf} | {f"at {mbit:,} Mbit/s": mbit for mbit in RATES_MBIT}
    has_spares = False
    everything: list[FleetForecast] = []
    for label, mbit in links.items():
        found = {count: forecast.predict(forecast.on_equal_links([profile] * count, mbit)) for count in COUNTS}
        everything += found.values()
        cells = []
        for count, one in found.items():
            is_partial = len(one.training) < count
            has_spares |= is_partial
            mark = "*" if profile.notes.lockstep and not one.is_lockstep else ""
            cells.append(f"{one.speedup:.1f}×{mark}" + (f" ({len(one.training)})" if is_partial else ""))
        rows.append([label, *cells, _loss(found[EXPLAINED_COUNT])])
    yield "Expected speed of the training, compared with one GPU:"
    yield from _table(rows)
    if has_spares:
        yield "(N): only N GPUs would train, because more would be no faster or would harm the model."
    yield from _method(profile, everything)


def _method(profile: ScriptProfile, found: Sequence[FleetForecast]) -> Iterator[str]:
    """Say whether these fleets would have lockstep or local steps, and why."""
    summing = "would sum their gradients in every step (lockstep), which gives the script's own model"
    too_slow = f"make local steps, because lockstep would take more than {MAX_SLOWDOWN} times as long"
    reason = profile.notes.method_reason or profile.job.recipe.method_reason
    if not profile.notes.lockstep:
        yield f"The GPUs would make local steps, because {reason}."
    elif all(one.is_lockstep for one in found):
        yield f"The GPUs {summing}."
    elif any(one.is_lockstep for one in found):
        yield f"The GPUs {summing}. Those with * would {too_slow}."
    else:
        yield f"The GPUs would {too_slow}."


def _fleet(machines: Sequence[MeasuredMachine]) -> Iterator[str]:
    """Yield the expected speed-up of these machines, and the table of their parts in it."""
    owners = [machine for machine in machines for _ in range(machine.gpus)]
    found = forecast.predict([PlacedGpu(machine.profile, machine.to_host) for machine in owners])
    rows = [["machine", "step", "link for updates", "GPUs that would train"]]
    for machine in machines:
        training = sum(owners[number] is machine for number in found.training)
        link = rate_text(machine.to_host) if machine.to_host < math.inf else "it merges them"
        rows.append([machine.name, _step_text(machine.profile), link, f"{training} of {machine.gpus}"])
    yield f"Expected speed of the training: {found.speedup:.1f}× that of the fastest GPU alone."
    yield from _table(rows)
    yield f"Largest loss: {_loss(found)}."
    yield from _method(forecast.best_informed([machine.profile for machine in machines]), [found])


def _memory(profile: ScriptProfile) -> Iterator[str]:
    per_parameter = LOOP_BYTES if profile.job.recipe.is_unchanged_loop else TRAINER_BYTES
    yield "Extra memory:"
    yield f"- About {size_text(per_parameter * profile.parameters)} on each GPU, or in main memory if a GPU is full."
    if profile.host_bytes:
        yield f"- At least {size_text(profile.host_bytes)} of main memory on the machine that merges the updates."


def _transfers(profile: ScriptProfile, project: int | None, rates: dict[str, tuple[float, float]]) -> Iterator[str]:
    """Yield the table of transfer times. `rates` has each column's bytes per second, up and down."""
    if not rates:
        return
    model = FLOAT32_BYTES * profile.parameters
    results = max(model, profile.saved_bytes)
    sent = {} if project is None else {f"send the project ({size_text(project)})": project}
    sent |= {"send each further GB of data": 10**9, f"send the first weights ({size_text(model)})": model}
    rows = [[label, *(_duration(size / up) for up, _ in rates.values())] for label, size in sent.items()]
    fetching = [_duration(results / down) for _, down in rates.values()]
    yield "Time before and after the training, apart from installing packages:"
    yield from _table([["", *rates], *rows, [f"fetch the results ({size_text(results)} or more)", *fetching]])


def _assumptions(profile: ScriptProfile, about_machines: str) -> Iterator[str]:
    job = profile.job
    worker = profile.worker
    yield "Assumed:"
    if worker.evaluation_s:
        steps = count_text(max(1, job.pause_batches // job.accumulation), "step")
        pause = f"- Every {steps}, the script evaluates or saves for {duration_text(worker.evaluation_s)}."
        if job.divided_evaluation:
            yield f"{pause} The GPUs divide {100 * job.divided_evaluation:.0f} % of that work."
        else:
            yield f"{pause} Each GPU does all of that work."
    else:
        yield "- No whole evaluation or save was seen, so they count as instant. Long or frequent ones cost speed."
    if not profile.known_steps:
        yield (
            f"- The script has not revealed its length, so it counts as {job.steps:,} steps. A much shorter job "
            "gains less, because its first steps are not divided."
        )
    if worker.repeat_s == 0 or not (job.recipe.is_unchanged_loop or profile.notes.overhead is not None):
        yield "- A GPU's time falls in proportion to its share of the examples. That could not be measured."
    if not worker.sync_s:
        yield "- Packing and applying updates count as instant, because too few were exchanged to time them."
    if worker.batch_s < SHORT_BATCH_S:
        yield "- A step is no faster without Anabranch. With such short ones it may well be, which lowers the gain."
    if profile.device.endswith("cpu"):
        yield "- Each GPU is as slow as this CPU. Real ones need faster links, so repeat this with --on GPU_MACHINE."
    yield "- The rest of the job resembles these first steps. A falling learning rate often allows more speed later."
    yield f"- {about_machines}"
