"""Observability: history, metrics, alerts, experiment trackers and the event log."""
