"""Gives each machine its workers, prepares their folders, and restarts their scripts."""
