"""Connects to a machine, finds out what it has, builds its environment and runs programs there."""
