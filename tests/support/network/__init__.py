"""Proxies, certificates and secured runs."""
