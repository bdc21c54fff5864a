"""The single source of the package version, and of the oldest Python and torch that it supports."""

VERSION = "0.24.3"

# pyproject.toml repeats these, and a test compares them.
OLDEST_PYTHON = (3, 14)
OLDEST_TORCH = (2, 10)
