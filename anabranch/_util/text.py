"""Tells the form of Unicode in which a file is saved. It needs only the standard library, so machines can use it.

Settings files need no more, because their other bytes are paths, which must stay as they are.
`workers/data/decoding.py` also reads training data in a code page.
"""

from __future__ import annotations

import json


def unicode_encoding(head: bytes) -> str:
    """Return the codec for a file that begins with these bytes: UTF-16 or UTF-32 if they show that, and else UTF-8.

    The codec removes a byte order mark, and writes one again when it encodes. PowerShell's `>` writes UTF-16.
    """
    return json.detect_encoding(head)
