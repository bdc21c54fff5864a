"""Merging in separate merger processes."""
