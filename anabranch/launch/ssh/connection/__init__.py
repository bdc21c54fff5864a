"""Reaches a machine: its address, and the shell in which commands run there."""
