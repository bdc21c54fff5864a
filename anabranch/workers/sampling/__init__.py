"""Reproduces a script's data order, and turns a job's positions into batches."""
