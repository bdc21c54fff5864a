"""The front ends, which turn a script's own training into steps of a shared job."""

ATTACH = f"{__name__}.attach"  # The launcher names this module to its program, without importing torch itself.
