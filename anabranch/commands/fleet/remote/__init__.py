"""Forwards to `launch/ssh/remote/`."""
