"""Names a place in a launched program alike on all workers, before any of them knows its job."""

from __future__ import annotations

import hashlib
import os
import sys

from anabranch.hook.options import files_seen, launched


def place_in_program(number: int) -> str:
    """Return a digest for the program's `number`th run in a tracker, or "" if the workers share no seed.

    The seed stands for the host, the script and its arguments, and stays the same until their job is finished.
    """
    options = launched()
    claim = vars(sys).get("anabranch_claim")
    if options is None or not claim:
        return ""
    parts: list[object] = [options.draw, claim.removeprefix(options.started), number]
    if not options.own_folder:  # The user may have edited the settings since an interrupted job.
        read = files_seen().read
        parts += sorted(read[path] for path in read if os.path.basename(path) != "meta.yaml")  # That is MLflow's.
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
