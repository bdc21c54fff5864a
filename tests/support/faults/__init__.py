"""Processes and observers for fault-injection tests."""
