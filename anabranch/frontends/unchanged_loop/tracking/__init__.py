"""Follows what the script does, without changing it."""
