"""Storing, loading and restoring a run on its server and in checkpoints."""
