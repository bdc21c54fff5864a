"""Servers, network links, tables and plots that the benchmarks share."""
