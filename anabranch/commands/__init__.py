"""The implementation of the CLI commands and their terminal output."""
