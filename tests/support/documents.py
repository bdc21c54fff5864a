"""The commands that the manual tells people to type."""

import re
from pathlib import Path

FENCE = re.compile(r"^ *```(?:sh|console)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)


def lines_of(document: Path) -> list[str]:
    """What is typed: without the prompt and what is said about it."""
    typed = []
    for block in FENCE.findall(document.read_text()):
        for line in block.splitlines():
            if words := line.strip().removeprefix("$ ").split("  #")[0].split("   #")[0].strip():
                typed.append(words)
    return typed
