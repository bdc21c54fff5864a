"""Code blocks from the manual."""

from __future__ import annotations

import re
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/guides/independent.md"


def snippet(words):
    """The Python of the document that has these words in it."""
    (found,) = [code for code in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL) if words in code]
    return found
