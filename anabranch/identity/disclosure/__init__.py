"""Decides what a script's worker tells the run besides tensors. `schema.py` declares all of it."""
