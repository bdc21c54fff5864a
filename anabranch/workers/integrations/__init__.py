"""Joining a run from other libraries' training loops."""

ATTACH = f"{__name__}.attach"  # The launcher names this module to its program, without importing torch itself.
