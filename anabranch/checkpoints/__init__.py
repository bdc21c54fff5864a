"""Checkpoint files: storage locations, verification and reading, without torch."""
