"""Scales or suppresses the optimizers' steps, and keeps their rates equal on all workers."""
