"""Decides whether two scripts train the same model. `outline.py` collects evidence, and `comparison.py` judges."""
