"""The embedded Valkey server and its TLS proxy."""
