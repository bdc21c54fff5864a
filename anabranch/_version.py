"""The version of the package; the one place it is written."""

VERSION = "0.3.0"
