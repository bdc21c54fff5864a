"""Chooses the seed with which a launched program begins, so that one command makes the same draws on all machines.

The seed depends on the host, the script, and those of its inputs that may not differ between machines. Runs such as
`--repeat 1` and `--repeat 2` therefore stay independent, as they are alone. `--again` moves on to the next seed.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence

from anabranch.queue.protocol.host import Notice
from anabranch.workers.disclosure.keys import key_of, users_key
from anabranch.workers.disclosure.schema import is_omitted
from anabranch.workers.experiment.inputs import inputs_of
from anabranch.workers.experiment.machine import SCRIPT, plain_name
from anabranch.workers.experiment.source import Source


def draw_for(
    command: Sequence[str], notice: Notice, *, again: bool, job: int, ignore: Sequence[str], name: str
) -> int:
    """`name` is the worker's, which an argument may repeat."""
    if notice.draws.get(job):
        return notice.draws[job]
    draw, used = _seed(f"{notice.salt} {_identity(command, ignore, name)}"), set(notice.draws.values())
    while (following := _seed(draw)) in used:
        draw = following
    return following if again and draw in used and draw != notice.running_draw else draw


def _seed(value: object) -> int:
    """It has more than 32 bits, by which the front ends tell that the script has not seeded torch itself."""
    return 2**62 + int.from_bytes(hashlib.sha256(str(value).encode()).digest()[:7])


def _identity(command: Sequence[str], ignore: Sequence[str], name: str) -> str:
    """The host learns the seed, so this is keyed. A command without a visible script has no key, and counts as ""."""
    at = next((at for at, word in enumerate(command) if word.endswith(".py") and os.path.isfile(word)), None)
    if at is None:
        return ""
    source, ignored = Source({SCRIPT: command[at]}), set(map(plain_name, ignore))
    variables = {text for text in source.texts if not text.startswith("SLURM_")}
    given = [
        (label, one.digest)
        for label, one in inputs_of(command[at + 1 :], variables, {"name": name}).items()
        if one.role == "value" and not (one.content or one.sets or is_omitted(one.name))
        if plain_name(one.name) not in ignored
    ]
    return key_of(source.digests[SCRIPT], users_key()).digest(sorted(given))


def scheduler_group(environment: Mapping[str, str]) -> str:
    """Identify a Slurm array, or one `srun`. The launches within a batch script may be different experiments."""
    job = environment.get("SLURM_ARRAY_JOB_ID")
    if not job and (step := environment.get("SLURM_STEP_ID")) and environment.get("SLURM_STEP_NUM_TASKS", "1") != "1":
        job = f"{environment.get('SLURM_JOB_ID')}.{step}"
    return f"Slurm {environment.get('SLURM_CLUSTER_NAME')} {job}" if job else ""
