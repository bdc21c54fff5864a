"""Synchronization policies on machines that also serve inference."""
