"""Periodic cleanup on the server: payload expiry, quotas and expired invitations."""
