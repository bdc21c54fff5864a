"""The single source of the package version."""

VERSION = "0.13.1"
