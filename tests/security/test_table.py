"""The table of who could do what names tests that are there."""

from __future__ import annotations

import re
from pathlib import Path

DOCUMENT = Path(__file__).with_name("README.md")


def test_each_row_of_the_documented_table_names_tests_that_are_there():
    tests = "".join(path.read_text() for path in Path(__file__).parents[1].rglob("test_*.py"))
    table = DOCUMENT.read_text().partition("## Threat model")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (?!threat \||---)(.+) \|$", table, re.MULTILINE)
    assert len(rows) >= 10
    for row in rows:
        named = re.findall(r"`(test_\w+)`", row.split(" | ")[-1])
        assert named, row
        assert all(f"def {name}(" in tests for name in named), row
