"""The Redis client: connections, retries, streams, Lua scripts and access control."""
