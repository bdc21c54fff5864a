"""Reads a script without running any of it: its source text, and the values that its objects hold."""
