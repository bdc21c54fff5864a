"""Divides a loop that never mentions Anabranch: every worker makes every step, on its own slice of each batch.

`hooks.py` attaches to torch and begins a job at the script's first optimizer step. `worker.py` takes it from there.
"""
