"""The single source of the package version."""

VERSION = "0.12.0"
