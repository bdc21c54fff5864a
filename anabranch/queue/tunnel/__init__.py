"""Carries the pinned TLS connections of a run over WebSocket, so that an HTTP proxy can publish it."""
