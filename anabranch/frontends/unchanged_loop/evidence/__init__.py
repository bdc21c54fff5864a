"""Decides whether a script may get repetitions, from what it does with its first batches and with later samples."""
