"""Divides a loop that never mentions Anabranch. Every worker passes through every step, and trains a share of the
examples: some of the whole batches, or a slice of each batch.

`hooks.py` attaches to torch and begins a job at the script's first optimizer step. `worker.py` takes it from there.
"""
