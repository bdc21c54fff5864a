"""The single source of the package version."""

VERSION = "0.11.0"
