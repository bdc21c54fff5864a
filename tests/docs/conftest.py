"""CI types the commands of the README and the quick start. The other pages belong to the release tier."""

import pytest


def pytest_itemcollected(item):
    document = getattr(item.cls, "document", None)  # of a class in test_docs_run.py
    if document not in (None, "README.md"):
        item.add_marker(pytest.mark.release)
    if item.path.name == "test_quick_start.py":
        item.add_marker(pytest.mark.long)
