"""Divides a job's evaluations among its workers."""
