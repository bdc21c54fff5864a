"""Chooses the seed with which a launched program begins, so that one command makes the same draws on all machines.

The seed depends on the host, the script, and those of its inputs that may not differ between machines. Runs such as
`--repeat 1` and `--repeat 2` therefore stay independent, as they are alone. Each command has a sequence of seeds.
It moves on to the next once the host calls the last one spent (`host/scheduler/seeds.py`), or with `--again`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from anabranch.identity.disclosure.keys import Key, key_of, users_key
from anabranch.identity.disclosure.schema import is_omitted
from anabranch.identity.inputs import inputs_of
from anabranch.inspection.machine import SCRIPT, plain_name
from anabranch.inspection.source_code import SourceCode
from anabranch.launch.local.training_command import training_command
from anabranch.queue.protocol.host import Notice


class Draw(NamedTuple):
    """The random seed with which one launch starts its program."""

    seed: int
    group: str  # by which the later launches of the group find the seed in the host's notice


def draw_for(
    command: Sequence[str], notice: Notice, *, again: bool, job: int, ignore: Sequence[str], name: str, group: str
) -> Draw:
    """Choose the seed for a command. `name` is the worker's, which an argument may repeat."""
    key, identity = _identity(command, ignore, name)
    in_group = key.digest([identity, group]) if group else ""
    chosen = notice.draws.get(job) or notice.group_draws.get(in_group)
    if chosen:
        return Draw(chosen, in_group)
    first = _seed(f"{notice.salt} {identity}")
    latest = _latest(first, notice)
    if latest is None and not any(word.endswith(".py") for word in command):
        # A stored job may have its seed from the one sequence that all such commands shared before release 0.13.
        older = _latest(_seed(f"{notice.salt} "), notice)
        if older is not None and not _must_move_on(older, notice, again=again):
            return Draw(older, in_group)
    if latest is None:
        return Draw(first, in_group)
    if _must_move_on(latest, notice, again=again):
        return Draw(_seed(latest), in_group)
    return Draw(latest, in_group)


def _must_move_on(draw: int, notice: Notice, *, again: bool) -> bool:
    return draw in notice.spent_draws or (again and draw != notice.running_draw)


def _latest(first: int, notice: Notice) -> int | None:
    """Return the last seed of a sequence that the host has seen. It does not list those of its oldest jobs."""
    used = {*notice.draws.values(), *notice.spent_draws}
    latest = None
    draw = first
    for _ in range(notice.first_job + len(used)):
        if draw in used:
            latest = draw
        draw = _seed(draw)
    return latest


def _seed(value: object) -> int:
    """It has more than 32 bits, by which the front ends tell that the script has not seeded torch itself."""
    return 2**62 + int.from_bytes(hashlib.sha256(str(value).encode()).digest()[:7], "big")


def _identity(command: Sequence[str], ignore: Sequence[str], name: str) -> tuple[Key, str]:
    """The host learns the seed, so the identity is a digest under a key from the code that the launcher can see."""
    training = training_command(command)
    code = training.shell_text
    variables = set()
    if training.script:
        source = SourceCode({SCRIPT: training.script})
        code = source.digests[SCRIPT]
        variables = {text for text in source.texts if not text.startswith("SLURM_")}
    ignored = set(map(plain_name, ignore))
    given = []
    for label, value in inputs_of(training.arguments, variables, {"name": name}).items():
        is_plain_value = value.role == "value" and not (value.content or value.sets or is_omitted(value.name))
        if is_plain_value and plain_name(value.name) not in ignored:
            given.append((label, value.digest))
    if training.program:
        given.append(("program", training.program))
    key = key_of(code, users_key())
    return key, key.digest(sorted(given))


def scheduler_group(environment: Mapping[str, str]) -> str:
    """Identify a Slurm array, or one `srun`. The launches within a batch script may be different experiments."""
    job = environment.get("SLURM_ARRAY_JOB_ID")
    step = environment.get("SLURM_STEP_ID")
    if not job and step and environment.get("SLURM_STEP_NUM_TASKS", "1") != "1":
        job = f"{environment.get('SLURM_JOB_ID')}.{step}"
    if not job:
        return ""
    return f"Slurm {environment.get('SLURM_CLUSTER_NAME')} {job}"
