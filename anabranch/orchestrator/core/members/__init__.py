"""Membership: joining, heartbeats, quarantine, push mode, deferral and leaving."""
