"""Measurement of the inference load on a machine that also trains."""
