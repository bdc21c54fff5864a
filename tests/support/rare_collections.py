"""Makes every Python process below the tests collect garbage less often.

Importing a trainer creates millions of objects that stay. Searching them again and again, and once more at the exit,
takes a third of a short script's time. Many processes are started by the product or by torchrun, with a path of their
own, so only a `.pth` file reaches them all. It does nothing without the variable that `enable` sets.
"""

import gc
import os
import sys
import sysconfig
from pathlib import Path

VARIABLE = "PYTEST_RARE_COLLECTIONS"
THRESHOLD = 50_000  # new objects between two collections
_CALLS = f"gc.set_threshold({THRESHOLD}), atexit.register(gc.freeze)"
START_UP = f"import atexit, gc, os; {VARIABLE!r} in os.environ and ({_CALLS})\n"  # the file's text


def install():
    """Write the file, but only into a virtual environment."""
    if sys.prefix != sys.base_prefix:
        Path(sysconfig.get_path("purelib"), "anabranch-tests.pth").write_text(START_UP)


def enable():
    os.environ[VARIABLE] = "1"
    gc.set_threshold(THRESHOLD)
