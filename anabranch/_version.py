"""The single source of the package version, and of the oldest Python and torch that it supports."""

VERSION = "0.25.0"

# pyproject.toml repeats these, and a test compares them.
OLDEST_PYTHON = (3, 14)
OLDEST_TORCH = (2, 10)
