"""The checkout that a benchmark measures."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
_WARM_UP = "from anabranch.merge import kernels; kernels.kernels_for(kernels.COMPILED_FROM)"


def warm_up(folder: Path) -> None:
    """Compile the modules and kernels, which an installation does only once."""
    for arguments in (["-m", "compileall", "-q", "anabranch", "benchmarks"], ["-c", _WARM_UP]):
        subprocess.run([sys.executable, *arguments], cwd=folder, check=True)
