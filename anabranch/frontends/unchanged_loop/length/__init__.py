"""Estimates how long a loop will run. `estimate.py` combines what its counters and its learning rate reveal."""
