"""Runs parts of a script's own code for a trial, and then restores whatever that code has changed."""
