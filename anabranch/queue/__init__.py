"""The Redis layer: key names, messages, payload blobs, streams, fenced scripts and the embedded server."""
