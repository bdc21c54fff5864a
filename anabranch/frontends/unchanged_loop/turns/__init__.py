"""Decides which batches this worker trains."""
