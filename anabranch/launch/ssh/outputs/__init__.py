"""Brings the files that a script has written back into the project folder."""
