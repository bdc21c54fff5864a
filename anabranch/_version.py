"""The single source of the package version."""

VERSION = "0.14.0"
