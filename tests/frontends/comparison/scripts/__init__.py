"""Ordinary training scripts. Nothing in this package knows of Anabranch."""
