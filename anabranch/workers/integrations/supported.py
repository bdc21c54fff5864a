"""The releases of each trainer with which a job can be shared. The tests run the oldest and the newest."""

from __future__ import annotations

import logging
import re
from typing import Any

from anabranch._version import VERSION
from anabranch.errors import UsageError

log = logging.getLogger("anabranch.worker")

SUPPORTED = {"transformers": ((4, 56), (5, 24)), "lightning": ((2, 5), (2, 6))}


def check_version(library: str, version: str) -> None:
    """Refuse an older release, and warn about a newer one."""
    oldest, newest = SUPPORTED[library]
    found = tuple(map(int, re.findall(r"\d+", version)[:2]))
    span = " to ".join(".".join(map(str, one)) for one in (oldest, newest))
    if found < oldest:
        raise UsageError(f"{library} {version} cannot share a job: install a release from {span}")
    if found > newest:
        log.warning(
            "%s %s is newer than the releases that Anabranch %s was tested with (%s): compare the result of a short "
            "job with the script run alone", library, version, VERSION, span,
        )  # fmt: skip


def refuse_deepspeed(args: Any) -> None:
    """`accelerate launch` configures it through the environment, which sets only the Trainer's plugin."""
    if args.deepspeed:
        setting, remedy = (
            f"deepspeed = {args.deepspeed!r}: it must be empty",
            "set fsdp = True (FSDP2), or leave both out",
        )
    elif getattr(args, "deepspeed_plugin", None) is not None:
        setting = "Accelerate's configuration has distributed_type: DEEPSPEED, which is not possible"
        remedy = "choose FSDP with fsdp_version: 2, or MULTI_GPU"
    else:
        return
    raise UsageError(
        f"{setting}, because DeepSpeed keeps the parameters where a run cannot synchronize them; {remedy} "
        "(DistributedDataParallel)"
    )
