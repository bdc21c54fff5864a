"""Decides whether two scripts train the same model, and what a script may tell the run about itself.

`outline.py` collects the evidence on a worker, `disclosure/` seals it, and `comparison.py` judges it on the host.
"""
