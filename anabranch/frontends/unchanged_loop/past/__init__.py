"""Gives a late worker's script the job's weights at each earlier pause, so that it decides as the others did.

`history.py` records the pauses, and `retracing.py` takes a script through them. `queue/past/` stores and moves them.
"""
