"""The single source of the package version."""

VERSION = "0.9.0"
