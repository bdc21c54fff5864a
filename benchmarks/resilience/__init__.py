"""Goodput under failures, simulated and with real processes."""
