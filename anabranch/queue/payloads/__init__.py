"""Transfer of tensor payloads as chunked, checksummed blobs."""
