"""Generates training loops whose result is known exactly, and runs them as several workers in this process."""
