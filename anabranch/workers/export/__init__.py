"""Conversion of checkpoints to model folders, adapters and GGUF files."""
