"""Chooses the machine for a launch's host, keeps that host running, and finds each machine's route to it."""
