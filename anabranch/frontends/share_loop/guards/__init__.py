"""Checks that stop a loop as soon as it does something that several workers could not follow."""
