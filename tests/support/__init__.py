"""Helpers that tests share. A test module never imports another test module."""
