"""Tells whether a launched project joins the run through a trainer or through Anabranch's own functions.

Its optimizer steps before that are a probe, such as a rate finder, and not an unchanged loop. This module is imported
while torch still is, so it needs only the standard library.
"""

from __future__ import annotations

import os
import re
import sys

from anabranch.hook.startup.sitecustomize import TRAINERS

_OWN_FOLDER = os.path.abspath(os.path.join(__file__, "..", "..")) + os.sep  # It may be a checkout.
_NAMES = rb"(share|join|connect|evaluator|Job|Session)"
_USES = (rb"\banabranch\.%s\(" % _NAMES, rb"from anabranch[\w.]* import [\w\s,(]*\b%s\b" % _NAMES, rb"anabranch as ")
_CALLS_ANABRANCH = re.compile(rb"^[^#\n]*(%s)" % b"|".join(_USES), re.MULTILINE)
_CALLS_A_TRAINER = re.compile(rb"^[^#\n]*Trainer\(", re.MULTILINE)
_DEFINES_ITS_OWN = re.compile(rb"^\s*class \w*Trainer(\((object|ABC)?\))?:", re.MULTILINE)


def is_used_by_project() -> bool:
    """Search the project's modules that this process has run so far."""
    files = vars(sys).get("anabranch_files")
    modules = dict(files.run) if files is not None else {}
    sources = [source for path, source in modules.items() if not path.startswith(_OWN_FOLDER)]
    if any(map(_CALLS_ANABRANCH.search, sources)):
        return True
    has_imported_a_trainer = any(name in sys.modules for name in TRAINERS)
    has_own_trainer = any(map(_DEFINES_ITS_OWN.search, sources))
    return has_imported_a_trainer and not has_own_trainer and any(map(_CALLS_A_TRAINER.search, sources))
