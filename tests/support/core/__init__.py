"""Drivers and scenarios for the decision core, in virtual time."""
